// The members side by side, what is wrong, and how the last minutes went.

import { html, useEffect, useRef } from './vendor/preact.js';
import { askCluster, count, hex, size } from './api.js';
import { samples } from './survey.js';
import { Act } from './parts.js';

const COLOURS = ['#0d9488', '#d97706', '#7c3aed', '#db2777', '#2563eb', '#65a30d', '#dc2626'];
const HEIGHT = 170;
const clock = (seconds) => (seconds ? new Date(seconds * 1000).toLocaleTimeString('en-GB') : '');

// One line for each member over time; `of` is what is drawn.
function Plot({ title, of }) {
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
      width: width(), height: HEIGHT, series: [{ label: 'at', value: (_, at) => clock(at) }, ...series], axes: [times, { ...axis, size: 56 }],
      scales: { y: { range: (_, __, max) => [0, max > 0 ? max * 1.1 : 1] } }, cursor: { drag: { x: false, y: false } },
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

function Member({ member, newest, leader }) {
  const { status } = member;
  const role = member.learner ? 'learner' : member.leads ? 'leader' : member.answers ? 'follower' : '';
  if (!member.answers) {
    return html`<tr><th>${member.name}<small>${hex(member.id)}</small></th>
      <td colspan="8" class=${member.active && !member.isRunning ? '' : 'bad'} title=${member.why}>${member.isRunning ? 'running, but not serving' : member.active ? 'up, not reached from here' : 'away'}</td></tr>`;
  }
  const [used, quota] = [Number(status.dbSizeInUse ?? 0), Number(status.dbSizeQuota ?? 0)];
  return html`<tr>
    <th>${member.name}<small>${hex(member.id)}</small></th>
    <td data-name="role">${role}</td>
    <td data-name="term">${status.raftTerm}</td>
    <td data-name="entries behind">${count(member.lag)}</td>
    <td data-name="store">${size(used)}${quota > 0 && html` of ${size(quota)} <meter value=${used} max=${quota} high=${quota * 0.8} optimum="0"></meter>`}</td>
    <td data-name="requests">${member.requests === null ? '' : `${count(Math.round(member.requests))}/s`}</td>
    <td data-name="sync">${member.syncMs === null ? '' : `${member.syncMs.toPrecision(2)} ms`}</td>
    <td data-name="release" title="etcd API ${status.version}">${member.release ?? 'unknown'}</td>
    <td>${!member.leads && !member.learner && leader && html`<${Act} quiet label="Let it lead" sure="Really let ${member.name} lead?"
      run=${() => askCluster('maintenance/transfer-leadership', { targetID: member.id }, leader.base)} />`}</td>
  </tr>`;
}

export function Cluster({ now, wrong }) {
  const problems = wrong.length > 0 && html`<section class="card wrong"><h2>To look at</h2><ul>${wrong.map(([what, help, alarm]) => html`<li>
      <strong>${what}</strong>: ${help}.
      ${alarm && html` <${Act} label="Disarm" run=${() => askCluster('maintenance/alarm', { action: 'DEACTIVATE', ...alarm })} />`}</li>`)}</ul></section>`;
  if (!now) return problems || html`<p>Asking the members …</p>`;
  const leader = now.members.find((member) => member.leads);
  return html`
    ${problems}
    <section class="card scrolls members"><h2>Members <small>of cluster ${hex(now.own.cluster_id)}, revision ${count(now.own.revision)}, cluster version ${now.clusterVersion}${now.members.some((m) => m.supports > now.clusterVersion) ? ' (upgrade not finalized)' : ''}</small></h2>
      <table><thead><tr><th>member</th><th>role</th><th>term</th><th>entries behind</th><th>store</th><th>requests</th><th>sync, 99 of 100</th><th>release</th><th></th></tr></thead>
      <tbody>${now.members.map((member) => html`<${Member} key=${member.id} member=${member} leader=${leader} />`)}</tbody></table></section>
    <div class="plots">
      <${Plot} title="Requests a second" of=${(m) => m.requests} />
      <${Plot} title="A linearizable read from here, ms" of=${(m) => m.readMs} />
      <${Plot} title="99 of 100 syncs to disk took at most, ms" of=${(m) => m.syncMs} />
      <${Plot} title="Store in use, MB" of=${(m) => Number(m.status.dbSizeInUse ?? 0) / 1e6} />
    </div>`;
}
