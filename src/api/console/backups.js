// A snapshot of the member that this page comes from, and the commands for what a browser is not made for.

import { html, useState } from './vendor/preact.js';
import { Action } from './actions.js';
import { toArray } from './bytes.js';
import { backUpContinuously, restoreKeyspace, restoreMember } from './commands.js';
import { size } from './format.js';
import { Command, Prose, download } from './parts.js';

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

export function Backups({ session, cluster, survey }) {
  const name = session.isNamed ? session.keyspace : '';
  const members = (survey?.samples.at(-1)?.members ?? []).map(({ listed }) => listed).filter((member) => member.name && !member.isLearner);
  const [token] = useState(`restored-${Date.now().toString(36)}`);
  const [done, setDone] = useState(null);
  const [missing, setMissing] = useState('');
  const [isUnconfirmed, setUnconfirmed] = useState(false);
  const [wasRefused, setRefused] = useState(false);
  /** @param {boolean} allowIncomplete */
  const save = async (allowIncomplete) => {
    setMissing('');
    setUnconfirmed(false);
    const request = { headers: { 'Grpc-Metadata-Quorate-Allow-Incomplete': String(allowIncomplete) } };
    const { headers, messages } = await session.stream('maintenance/snapshot', [{}], request);
    const [lacks, mayLack] = [missingKeyspaces(headers), headers.has('grpc-metadata-quorate-unconfirmed')];
    const parts = [];
    let [got, all] = [0, 0];
    for await (const { blob = '', remaining_bytes = 0 } of messages) {
      const part = toArray(atob(blob));
      parts.push(part);
      got += part.length;
      all = got + Number(remaining_bytes);
      setDone({ got, all });
    }
    // Pages, and a checksum at their end.
    if (got !== all || got % 512 !== 32) throw new Error('The download ended before the snapshot was complete. Try again.');
    download(parts, `quorate-${name && `${name}-`}${new Date().toISOString().slice(0, 19).replaceAll(':', '')}${lacks || mayLack ? '-incomplete' : ''}.db`);
    setMissing(lacks);
    setUnconfirmed(mayLack);
  };
  const saveComplete = async () => {
    setRefused(false);
    try {
      await save(false);
    } catch (error) {
      setRefused(error.raw?.includes('the snapshot would be incomplete'));
      throw error;
    }
  };
  return html`<section class="card"><h2>Save a snapshot</h2>
      <p>${name ? `The snapshot contains the keys, leases, users and roles of keyspace ${name} only` : 'The snapshot contains the current keys, leases, users and roles of every keyspace'}. etcd's tools can ${name ? 'also restore it' : 'restore the default keyspace from it'}.</p>
      <p><${Action} label="Save a snapshot" run=${saveComplete} /></p>
      ${wasRefused && html`<p><${Action} label="Save what is available" run=${() => save(true)} /></p>`}
      ${isUnconfirmed && html`<p class="bad" role="alert">A keyspace had no quorum, so the snapshot may lack acknowledged writes.</p>`}
      ${done && html`<p><progress value=${done.got} max=${done.all}></progress> ${size(done.got)} of ${size(done.all)}</p>`}
      ${missing && html`<p class="bad" role="alert">The snapshot is incomplete: it lacks ${missing}, which could not be reached.${' '}
        Restoring it requires <code>--allow-incomplete</code>.</p>`}</section>
    <section class="card"><h2>Restore a snapshot</h2>${name
      ? html`<p>The cluster's administrator restores the file <code>backup.db</code> as a new keyspace, while the cluster is running:</p>
        <${Command}>${restoreKeyspace(cluster, name)}<//><p><${Prose} text="See docs/keyspaces/README.md." /></p>`
      : html`<p>Stop all members, and copy the snapshot to their hosts as <code>backup.db</code>. Run each member's command on its host, and start it with the new
          data directory. <${Prose} text="See docs/recovery/from-a-backup.md." /></p>
        ${members.map((member) => html`<${Command}>${restoreMember(members, member.name, token)}<//>`)}`}</section>
    ${!name && html`<section class="card"><h2>Continuous backup</h2>
      <p>For point-in-time restores, copy every revision to a directory or an object store. <${Prose} text="See docs/recovery/continuous-backup.md." /></p>
      <${Command}>${backUpContinuously(session)}<//></section>`}`;
}
