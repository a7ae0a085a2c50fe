// Who watches, and what happens to keys while one looks on.

import { html, useEffect, useState } from './vendor/preact.js';
import { count, fromText, keyspace, range, shown, shownKey, stream, toHash } from './api.js';

const KEPT = 200;
// Rendering once per event would freeze the page on a busy cluster.
const RENDER_INTERVAL_MS = 200;

function Live({ prefix }) {
  const [events, set] = useState([]);
  const [why, setWhy] = useState('');
  useEffect(() => {
    const ends = new AbortController();
    let latest = [];
    let timer = null;
    const look = async () => {
      for await (const { events = [], canceled, cancel_reason } of stream('watch', { create_request: range(prefix) }, ends.signal)) {
        if (canceled) throw new Error(cancel_reason);
        latest = [...events.reverse(), ...latest].slice(0, KEPT);
        timer ??= setTimeout(() => {
          timer = null;
          set(latest);
        }, RENDER_INTERVAL_MS);
      }
      throw new Error('The member closed the watch stream. Reload the page to watch again.');
    };
    look().catch((error) => error.name !== 'AbortError' && setWhy(error.message));
    return () => (clearTimeout(timer), ends.abort());
  }, [prefix]);
  return html`${why && html`<p class="bad" role="alert">${why}</p>`}
    ${!why && !events.length && html`<p>No events yet. Changes to keys appear here as they happen.</p>`}
    <ol class="history">${events.map(({ type, kv }) => html`<li key=${kv.mod_revision + kv.key}><b>${count(kv.mod_revision)}</b> <code>${shownKey(atob(kv.key))}</code>
      ${type === 'DELETE' ? html`<i>deleted</i>` : html`<code>${(kv.preview ??= shown(atob(kv.value ?? '')).slice(0, 200))}</code>`}</li>`)}</ol>`;
}

/**
 * For a named keyspace the members report only the number of watchers, and only where it has a replica.
 * @param {{members: {name: string, selected?: {keyspace: string, watchers?: number}}[]}} props
 */
function KeyspaceWatchers({ members }) {
  const hosts = members.filter(({ selected }) => selected?.keyspace === keyspace() && selected.watchers !== undefined);
  return html`<table><thead><tr><th>member</th><th>watchers in ${keyspace()}</th></tr></thead>
    <tbody>${hosts.map(({ name, selected }) => html`<tr><th>${name}</th><td>${count(selected.watchers)}</td></tr>`)}</tbody></table>`;
}

export function Watch({ now, rest, who }) {
  return html`<section class="card scrolls"><h2>Watchers</h2>
      ${keyspace() ? html`<${KeyspaceWatchers} members=${now?.members ?? []} />` : html`<table><thead><tr><th>member</th><th>watchers</th><th>watch streams</th><th>slow watchers</th><th>events sent</th></tr></thead>
      <tbody>${now?.members.filter((m) => m.answers).map((m) => html`<tr><th>${m.name}</th><td>${count(m.watchers)}</td><td>${count(m.streams)}</td><td>${count(m.slow)}</td><td>${count(m.sent)}</td></tr>`)}</tbody></table>`}</section>
    <section class="card"><h2>Live events</h2>
      <form class="path" onSubmit=${(e) => (e.preventDefault(), (location.hash = `watch/${toHash(fromText(e.target.prefix.value))}`))}>
        <input name="prefix" placeholder="key prefix" aria-label="prefix" key=${rest} defaultValue=${shown(rest)} /> <button>Watch</button></form>
      <${Live} key=${`${who} ${rest}`} prefix=${rest} /></section>`;
}
