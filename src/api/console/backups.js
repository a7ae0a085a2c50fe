// A snapshot of the member that this page comes from, and the commands for what a browser is not made for.

import { html, useState } from './vendor/preact.js';
import { bytesOf, keyspace, size, stream } from './api.js';
import { Act, Command } from './parts.js';

/**
 * @param {Headers} headers Of the response to a snapshot request.
 * @returns {string} The keyspaces that the file lacks, in words; empty if it is complete.
 */
function missingKeyspaces(headers) {
  const names = headers.get('grpc-metadata-quorate-keyspaces-missing')?.split(',').filter(Boolean) ?? [];
  const count = Number(headers.get('grpc-metadata-quorate-keyspaces-left-out') ?? names.length);
  if (count === 0) return '';
  return `${count === 1 ? 'keyspace' : 'keyspaces'} ${names.join(', ')}${count > names.length ? ` and ${count - names.length} more` : ''}`;
}

export function Backups({ now, health, who }) {
  const name = keyspace();
  // The cluster's root can export a keyspace without being one of its users.
  const exports = name && !who && health && !health.error;
  const [done, setDone] = useState(null);
  const [missing, setMissing] = useState('');
  const [isUnconfirmed, setUnconfirmed] = useState(false);
  const [wasRefused, setRefused] = useState(false);
  /** @param {boolean} allowIncomplete */
  const save = async (allowIncomplete) => {
    setMissing('');
    setUnconfirmed(false);
    let [lacks, mayLack] = ['', false];
    const headers = { 'Grpc-Metadata-Quorate-Allow-Incomplete': String(allowIncomplete) };
    /** @param {Headers} answered */
    const onHeaders = (answered) => {
      lacks = missingKeyspaces(answered);
      mayLack = answered.has('grpc-metadata-quorate-unconfirmed');
    };
    const parts = [];
    let [got, all] = [0, 0];
    const messages = exports ? stream('keyspace/export', { name }, undefined, { scope: '' }) : stream('maintenance/snapshot', {}, undefined, { headers, onHeaders });
    for await (const { blob = '', remaining_bytes = 0 } of messages) {
      const part = bytesOf(atob(blob));
      parts.push(part);
      got += part.length;
      all = got + Number(remaining_bytes);
      setDone({ got, all });
    }
    // Pages, and a checksum at their end.
    if (got !== all || got % 512 !== 32) throw new Error('The download ended before the snapshot was complete. Try again.');
    const link = document.createElement('a');
    link.href = URL.createObjectURL(new Blob(parts));
    link.download = `quorate-${name && `${name}-`}${new Date().toISOString().slice(0, 19).replaceAll(':', '')}${lacks || mayLack ? '-incomplete' : ''}.db`;
    link.click();
    setMissing(lacks);
    setUnconfirmed(mayLack);
    setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
  };
  const saveComplete = async () => {
    setRefused(false);
    try {
      await save(false);
    } catch (error) {
      setRefused(error.message.includes('the snapshot would be incomplete'));
      throw error;
    }
  };
  return html`<section class="card"><h2>Save a snapshot</h2>
      <p>${name ? `The snapshot contains the keys, leases, users and roles of keyspace ${name} only` : `The snapshot contains the current keys, leases, users and roles of every keyspace${now ? ` (the default keyspace is at revision ${now.own.revision})` : ''}`}. etcd's tools can ${name ? 'also restore it' : 'restore the default keyspace from it'}.</p>
      <p><${Act} label="Save a snapshot" run=${saveComplete} /></p>
      ${wasRefused && html`<p><${Act} label="Save what is available" run=${() => save(true)} /></p>`}
      ${isUnconfirmed && html`<p class="bad" role="alert">A keyspace had no quorum, so the snapshot may lack acknowledged writes.</p>`}
      ${done && html`<p><progress value=${done.got} max=${done.all}></progress> ${size(done.got)} of ${size(done.all)}</p>`}
      ${missing && html`<p class="bad" role="alert">The snapshot is incomplete: it lacks ${missing}, which could not be reached.${' '}
        Restoring it requires <code>--allow-incomplete</code>.</p>`}</section>
    <section class="card"><h2>Restore a snapshot</h2>${name
      ? html`<p>Restore it as a new keyspace while the cluster is running:</p><${Command}>quorate ctl keyspace restore NEW-NAME FILE<//>`
      : html`<p>Stop all members, then run this on each member's host with a new data directory:</p>
      <${Command}>quorate utl snapshot restore FILE --name NAME --data-dir DIR --initial-cluster ...<//>`}</section>
    <section class="card"><h2>Continuous backup</h2>
      <p>For point-in-time restores, copy every revision to a directory or an object store:</p>
      <${Command}>quorate utl backup run DIRECTORY --endpoints ...<//></section>`;
}
