// The clients of the whole cluster, heaviest first, and the buttons that disconnect and limit them.

import { html, useRef, useState } from './vendor/preact.js';
import { Action, where } from './actions.js';
import { visible } from './bytes.js';
import { count, counted, size, timestamp } from './format.js';
import { Loaded, sleep, useLoad } from './loading.js';
import { LongTable } from './parts.js';

/** @typedef {import('./session.js').Session} Session */
/** @typedef {{user?: string, address?: string}} ClientName */

const INTERVAL_MS = 3_000;
const COLUMNS = ['keyspace', 'user', 'address', 'certificate', 'user agent', 'requests/s', 'bytes/s', 'watches', 'leases', ''];

/** @type {Record<string, (client: any) => number>} The member has sorted them by load. */
const ORDERS = {
  load: () => 0,
  watches: (client) => -Number(client.watches ?? 0),
  leases: (client) => -Number(client.leases ?? 0),
  expiry: (client) => Number(client.connection.certificate?.not_after ?? Number.MAX_SAFE_INTEGER),
};

/** @type {(name: ClientName) => string} */
const describe = ({ user, address }) => (user ? `user ${visible(user)}` : `address ${address}`);

/** @type {(client: any) => ClientName[]} The ways to select a client, the narrowest first. */
function namesOf({ user, administrator, connection: { address = '', certificate } }) {
  const addresses = new Set([address, address.replace(/:\d+$/, '')]);
  const users = new Set([!administrator && user, certificate?.name]);
  return [...[...addresses].filter(Boolean).map((it) => ({ address: it })), ...[...users].filter(Boolean).map((it) => ({ user: it }))];
}

/** @type {(client: any) => string} */
const identify = ({ keyspace, user, connection: { member, number, address } }) => [member, number, address, keyspace, user].join();

/** @type {(client: any) => boolean} A page does not know its own connections. */
const mayBeThisBrowser = ({ connection: { user_agent } }) => Boolean(user_agent) && navigator.userAgent.startsWith(user_agent);

/** @param {{session: Session, client: any, onChange: (report: string) => void}} props */
function Buttons({ session: own, client, onChange }) {
  const names = namesOf(client);
  if (names.length === 0) return null;

  // Users and limits belong to a keyspace, and the default one lists the clients of all.
  const session = !client.keyspace || client.keyspace === own.keyspace ? own : own.administering(client.keyspace);
  /** @type {(chosen: number) => unknown} */
  const choice = (chosen) => html`${where(session)}${mayBeThisBrowser(client) && html`<p class="warn">This may be your own browser.</p>`}${names.map((name, at) => html`<label class="inline">
    <input type="radio" name="name" value=${at} defaultChecked=${at === chosen} /> ${describe(name)}</label>`)}`;
  /** @type {(form: FormData) => ClientName} */
  const chosenIn = (form) => names[Number(form.get('name'))];

  /** @param {FormData} form */
  const disconnect = async (form) => {
    const { closed = 0, shared, unreachable } = await session.write('clients/disconnect', { clients: chosenIn(form) });
    const report = `Closed ${counted(Number(closed), 'connection')} of ${describe(chosenIn(form))}.`;
    if (shared) throw new Error(`${report} Those that also serve another keyspace stay open.`);
    if (unreachable) throw new Error(`${report} The clients of ${visible(unreachable.join(', '))} are still connected.`);
    onChange(closed ? report : `${report} There was none, or only the one that carried this request.`);
  };
  /** @param {FormData} form */
  const limit = async (form) => {
    const rates = { requests_per_second: String(form.get('requests') || 0), bytes_per_second: String(1000 * Number(form.get('kilobytes'))) };
    await session.write('clients/limit', { clients: chosenIn(form), ...rates });
    onChange(`Limited ${describe(chosenIn(form))} in the keyspace ${session.keyspace}.`);
  };

  const rates = html`${choice(names.length - 1)}
    <label>Requests per second, on each member <input type="number" name="requests" min="1" max="1000000000" required /></label>
    <label>Kilobytes per second <small>optional</small> <input type="number" name="kilobytes" min="1" max="1000000000" /></label>`;
  return html`<${Action} quiet label="Limit" question=${{ title: 'Limit these clients?', body: rates, answer: 'Set the limit' }} run=${limit} />
    ${client.connection.number && html`<${Action} quiet label="Disconnect" run=${disconnect}
      question=${{ title: 'Disconnect these clients?', body: choice(0), answer: 'Disconnect them' }} />`}`;
}

/** @param {{session: Session, client: any, onChange: (report: string) => void}} props */
function Row({ session, client, onChange }) {
  const { address, number, certificate, user_agent = '' } = client.connection;
  const expiry = certificate?.not_after && `until ${timestamp(1000 * Number(certificate.not_after)).slice(0, 10)}`;

  return html`<tr><td>${client.keyspace}</td>
    <th>${visible(client.user ?? '')}${client.administrator && html`<small>administrator</small>`}</th>
    <td>${address}${!number && ' (closed)'}</td>
    <td>${visible(certificate?.name ?? '')}${expiry && html`<small class="below">${visible(certificate.issuer ?? '')}, ${expiry}</small>`}</td>
    <td title=${visible(user_agent)}>${visible(user_agent.length > 30 ? `${user_agent.slice(0, 30)} …` : user_agent)}
      ${mayBeThisBrowser(client) && html`<small class="below">may be this browser</small>`}</td>
    <td>${count(Math.round(client.requests_per_second ?? 0))}</td><td>${size(client.bytes_per_second)}</td>
    <td>${count(client.watches)}</td><td>${count(client.leases)}</td>
    <td><${Buttons} session=${session} client=${client} onChange=${onChange} /></td></tr>`;
}

/** @param {{session: Session, limit: any, onChange: (report: string) => void}} props */
function Limit({ session, limit: { clients, requests_per_second, bytes_per_second }, onChange }) {
  const rates = [requests_per_second && `${count(requests_per_second)} requests`, bytes_per_second && size(bytes_per_second)];
  const question = { title: `Remove the limit of ${describe(clients)}?`, body: where(session), answer: 'Remove the limit' };
  const remove = async () => {
    await session.write('clients/limit', { clients });
    onChange(`Removed the limit of ${describe(clients)}.`);
  };
  return html`<li>${describe(clients)}: ${rates.filter(Boolean).join(' and ')} per second <${Action} quiet label="Remove" question=${question} run=${remove} /></li>`;
}

/** @param {{session: Session, place: import('./place.js').Place}} props */
export function Clients({ session, place }) {
  const [filter, setFilter] = useState('');
  const [order, setOrder] = useState('load');
  const [report, setReport] = useState('');
  const positions = useRef(new Map());

  /** @type {(signal: AbortSignal, previous: any) => Promise<any>} */
  const load = async (signal, previous) => {
    // A row that moved or vanished would take its open dialog with it.
    while (previous && document.querySelector('dialog, [aria-busy=true]') && !signal.aborted) await sleep(100);
    return session.read('clients/list', {}, signal);
  };
  const state = useLoad(load, [session], INTERVAL_MS, place.visit);
  /** @param {string} text */
  const changed = (text) => {
    setReport(text);
    state.reload();
  };

  /** @param {{clients?: any[], limits?: any[], unreachable?: string[]}} list */
  const show = ({ clients = [], limits = [], unreachable }) => {
    /** @type {(client: any) => boolean} */
    const matches = ({ keyspace, user, connection: { address, certificate, user_agent } }) =>
      [keyspace, user, address, certificate?.name, certificate?.issuer, user_agent].some((text) => (text ?? '').includes(filter.trim()));
    const rows = clients.filter(matches).sort((a, b) => ORDERS[order](a) - ORDERS[order](b));

    // The rows keep their order while the user chooses one.
    /** @type {(client: any) => number} */
    const position = (client) => positions.current.get(identify(client)) ?? positions.current.size;
    if (document.querySelector('tbody:hover, tbody :focus-visible')) rows.sort((a, b) => position(a) - position(b));
    positions.current = new Map(rows.map((client, at) => [identify(client), at]));

    /** @param {any} client */
    const render = (client) => html`<${Row} key=${identify(client)} session=${session} client=${client} onChange=${changed} />`;

    return html`${unreachable && html`<p class="bad" role="alert">The clients of ${visible(unreachable.join(', '))} are missing, because there was no answer.</p>`}
      ${limits.length > 0 && html`<h3>Limits in the keyspace ${session.keyspace}</h3>
        <ul>${limits.map((limit) => html`<${Limit} key=${describe(limit.clients)} session=${session} limit=${limit} onChange=${changed} />`)}</ul>`}
      <${LongTable} names=${COLUMNS} rows=${rows} render=${render} />`;
  };

  return html`<section class="card"><h2>Clients <small>of ${session.isNamed ? 'this keyspace' : 'all keyspaces'}, on all members</small></h2>
    <p><input name="filter" placeholder="filter …" aria-label="filter" value=${filter} onInput=${(/** @type {any} */ event) => setFilter(event.target.value)} />${' '}
      <select name="order" aria-label="order" value=${order} onChange=${(/** @type {any} */ event) => setOrder(event.target.value)}>
        ${Object.keys(ORDERS).map((name) => html`<option value=${name}>by ${name}</option>`)}</select></p>
    ${report && html`<p class="good" role="status">${report}</p>`}
    <${Loaded} state=${state}>${show}<//></section>`;
}
