// Who may sign in, and what they may do.

import { html, useEffect, useState } from './vendor/preact.js';
import { after, ask, ctlCommand, shown, shownName, user } from './api.js';
import { Command } from './parts.js';

const DOES = { READ: 'read', WRITE: 'write', READWRITE: 'read and write' };

function what({ key = '', range_end = '' }) {
  const [from, end] = [atob(key), atob(range_end)];
  if (!end) return `key ${shown(from)}`;
  if (end === '\0') return from === '\0' || !from ? 'all keys' : `all keys from ${shown(from)} onward`;
  return end === after(from) ? `prefix ${shown(from)}` : `range [${shown(from)}, ${shown(end)})`;
}

async function look() {
  // Only root may ask; but then there are users.
  const { enabled } = await ask('auth/status').catch(() => ({ enabled: true }));
  const { users = [] } = await ask('auth/user/list').catch((error) => {
    // Who may not list them may still see himself.
    if (!user()) throw error;
    return { users: [user()] };
  });
  const people = await Promise.all(users.map(async (name) => ({ name, roles: (await ask('auth/user/get', { name })).roles ?? [] })));
  const names = [...new Set(people.flatMap((one) => one.roles))];
  const all = await ask('auth/role/list').then(({ roles = [] }) => roles, () => names);
  const roles = await Promise.all(all.map(async (role) => ({ role, perm: (await ask('auth/role/get', { role })).perm ?? [] })));
  return { enabled, people, roles };
}

export function Users({ who }) {
  const [seen, set] = useState(null);
  const [why, setWhy] = useState('');
  useEffect(() => (setWhy(''), void look().then(set, (error) => setWhy(error.message))), [who]);
  if (why) return html`<section class="card"><h2>Users</h2><p class="bad" role="alert">${why}</p><p>Log in to see your permissions. Listing all users requires the root role.</p></section>`;
  if (!seen) return html`<p>Loading users and roles …</p>`;
  const ctl = ctlCommand();
  const may = (role) => (role === 'root' ? 'full access' : seen.roles.find((one) => one.role === role)?.perm.map((perm) => `${DOES[perm.permType ?? 'READ']} ${shownName(what(perm))}`).join(', '));
  return html`<section class="card scrolls"><h2>Users</h2>
      <p>${seen.enabled ? 'Authentication is enabled.' : 'Authentication is disabled: any client that can connect has full access. To enable it:'}</p>
      ${!seen.enabled && html`<${Command}>${ctl} user add root${'\n'}${ctl} auth enable<//>`}
      <table><thead><tr><th>user</th><th>roles</th></tr></thead><tbody>${seen.people.map(({ name, roles }) => html`<tr><th>${shownName(name)}</th><td>${roles.map(shownName).join(', ') || 'none'}</td></tr>`)}</tbody></table></section>
    <section class="card scrolls"><h2>Roles</h2>
      <table><thead><tr><th>role</th><th>permissions</th></tr></thead><tbody>${seen.roles.map(({ role }) => html`<tr><th>${shownName(role)}</th><td>${may(role) || 'none'}</td></tr>`)}</tbody></table></section>`;
}
