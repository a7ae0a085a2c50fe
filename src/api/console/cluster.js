// The members side by side, what is wrong, and how the last minutes went.

import { html, useEffect, useRef } from './vendor/preact.js';
import { Action } from './actions.js';
import { Disarm } from './alarms.js';
import { count, hex, size } from './format.js';
import { Prose } from './parts.js';

const COLOURS = ['#0d9488', '#d97706', '#7c3aed', '#db2777', '#2563eb', '#65a30d', '#dc2626'];
const HEIGHT = 170;
const clock = (seconds) => (seconds ? new Date(seconds * 1000).toLocaleTimeString('en-GB') : '');
// At least a minute. uPlot would stretch a single sample over years, with every tick at midnight.
const timeRange = (samples) => [Math.min(samples[0].at, samples.at(-1).at - 60), samples.at(-1).at];

// One line for each member over time; `of` is what is drawn.
function Plot({ title, of, samples }) {
  const latest = useRef();
  latest.current = samples;
  const element = useRef();
  const drawn = useRef();
  const members = samples.at(-1)?.members ?? [];
  const names = members.map((member) => member.name).join();
  useEffect(() => {
    const ink = () => getComputedStyle(document.body).getPropertyValue('color');
    const line = () => (matchMedia('(prefers-color-scheme: dark)').matches ? '#334155' : '#e2e8f0');
    const axis = { stroke: ink, grid: { stroke: line, width: 1 }, ticks: { stroke: line, width: 1 } };
    const times = { ...axis, space: 80, values: (_, ticks) => ticks.map(clock) };
    const width = () => element.current.clientWidth;
    const series = members.map(({ name }, at) => ({ label: name, stroke: COLOURS[at % COLOURS.length], width: 2, spanGaps: false }));
    const options = {
      width: width(), height: HEIGHT, series: [{ label: 'time', value: (_, at) => clock(at) }, ...series], axes: [times, { ...axis, size: 56 }],
      scales: { x: { range: () => timeRange(latest.current) }, y: { range: (_, __, max) => [0, max > 0 ? max * 1.1 : 1] } }, cursor: { drag: { x: false, y: false } },
    };
    drawn.current = new uPlot(options, [[], ...members.map(() => [])], element.current);
    const resized = new ResizeObserver(() => drawn.current.setSize({ width: width(), height: HEIGHT }));
    resized.observe(element.current);
    return () => (resized.disconnect(), drawn.current.destroy());
  }, [names]);
  useEffect(() => {
    const lines = members.map(({ id }) => samples.map((s) => {
      const member = s.members.find((m) => m.id === id);
      return member?.answers ? of(member) : null;
    }));
    drawn.current.setData([samples.map((s) => s.at), ...lines]);
    if (drawn.current.cursor.left < 0) drawn.current.setLegend({ idx: samples.length - 1 });
  });
  return html`<figure class="card"><figcaption>${title}</figcaption><div ref=${element}></div></figure>`;
}

function Member({ session, member, leader }) {
  const { status } = member;
  const role = member.learner ? 'learner' : member.leads ? 'leader' : member.answers ? 'follower' : '';
  if (!member.answers) {
    return html`<tr><th>${member.name}<small>${hex(member.id)}</small></th>
      <td colspan="6" class=${member.active && !member.isRunning ? '' : 'bad'} title=${member.why}>${member.isRunning ? 'running but not serving requests' : member.active ? 'connected to its peers, but unreachable from this browser' : 'unreachable'}</td>
      <td colspan="2" data-name="release" title="as of its last connection">${member.release ?? 'unknown'}</td></tr>`;
  }
  const [used, quota] = [Number(status.dbSizeInUse ?? 0), Number(status.dbSizeQuota ?? 0)];
  return html`<tr>
    <th>${member.name}<small>${hex(member.id)}</small></th>
    <td data-name="role">${role}</td>
    <td data-name="term">${status.raftTerm}</td>
    <td data-name="lag (entries)">${count(member.lag)}</td>
    <td data-name="DB size in use">${size(used)}${quota > 0 && html` of ${size(quota)} <meter value=${used} max=${quota} high=${quota * 0.8} optimum="0"></meter>`}</td>
    <td data-name="requests">${member.requests === null ? '' : `${count(Math.round(member.requests))}/s`}</td>
    <td data-name="fsync p99">${member.syncMs === null ? 'no writes' : `${count(member.syncMs)} ms`}</td>
    <td data-name="release" title="etcd API ${status.version}">${member.release ?? 'unknown'}</td>
    <td>${!member.leads && !member.learner && leader && html`<${Action} quiet label="Make leader"
      question=${{ title: `Transfer the leadership to ${member.name}?`, answer: 'Transfer it' }}
      run=${() => session.write('maintenance/transfer-leadership', { targetID: member.id }, leader.base).then(() => {})} />`}</td>
  </tr>`;
}

/** What a named keyspace's user knows of the cluster. */
function KeyspaceStatus({ session, status }) {
  const [used, quota] = [Number(status.dbSizeInUse ?? 0), Number(status.dbSizeQuota ?? 0)];
  return html`<section class="card figures"><h2>Keyspace ${session.keyspace}</h2>
    <dl><dt>revision</dt><dd>${status.header.revision}</dd><dt>leader</dt><dd>${status.leader ? hex(status.leader) : 'none'}</dd>
      <dt>size</dt><dd>${size(used)}${quota > 0 && html` of ${size(quota)} <meter value=${used} max=${quota} high=${quota * 0.8} optimum="0"></meter>`}</dd></dl>
    <p>The members are shown to the users of the default keyspace.</p></section>`;
}

export function Cluster({ session, survey }) {
  const { samples = [], diagnosis: { problems: wrong = [], notes: allNotes = [], error } = {} } = survey ?? {};
  const now = samples.at(-1);
  // For a named keyspace, the notes only say that the members were not checked.
  const notes = session.isNamed ? [] : allNotes;
  const problems = html`
    ${error && html`<p class="card bad" role="alert">Cannot check for problems: ${error.message}</p>`}
    ${wrong.length > 0 && html`<section class="card wrong"><h2>Problems</h2><ul>${wrong.map(({ kind, problem, remedy }) => html`<li key=${problem} data-kind=${kind}>
      <strong><${Prose} text=${problem} /></strong>: <${Prose} text=${remedy} />.
      ${kind === 'alarm-nospace' && html` <${Disarm} session=${session} />`}</li>`)}</ul></section>`}
    ${notes.length > 0 && html`<section class="card"><h2>Notes</h2><ul>${notes.map((note) => html`<li><${Prose} text=${note} /></li>`)}</ul></section>`}`;
  if (!now) return error || wrong.length ? problems : html`<p>Loading member status …</p>`;
  if (session.isNamed) return html`${problems}<${KeyspaceStatus} session=${session} status=${now.status} />`;
  const leader = now.members.find((member) => member.leads);
  return html`
    ${problems}
    <section class="card scrolls members figures"><h2>Members <small>cluster ID ${hex(now.own.cluster_id)}, revision ${now.own.revision}, cluster version ${now.clusterVersion}${now.members.some((m) => m.supports > now.clusterVersion) ? ' (upgrade not finalized)' : ''}</small></h2>
      <table><thead><tr><th>member</th><th>role</th><th>term</th><th>lag (entries)</th><th>DB size in use</th><th>requests</th><th>fsync p99</th><th>release</th><th></th></tr></thead>
      <tbody>${now.members.map((member) => html`<${Member} key=${member.id} session=${session} member=${member} leader=${leader} />`)}</tbody></table></section>
    <div class="plots figures">
      <${Plot} samples=${samples} title="Requests per second" of=${(m) => m.requests} />
      <${Plot} samples=${samples} title="Linearizable read latency from this browser (ms)" of=${(m) => m.readMs} />
      <${Plot} samples=${samples} title="WAL fsync latency, p99 over the last minute (ms)" of=${(m) => m.syncMs} />
      <${Plot} samples=${samples} title="DB size in use (MB)" of=${(m) => Number(m.status.dbSizeInUse ?? 0) / 1e6} />
    </div>`;
}
