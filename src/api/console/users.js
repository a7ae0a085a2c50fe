// Who may sign in, and what they may do.

import { html } from './vendor/preact.js';
import { visible } from './bytes.js';
import { enableAuth } from './commands.js';
import { Loaded, useLoad } from './loading.js';
import { Command, LongTable } from './parts.js';
import { describe, ofPermission } from './ranges.js';

const DOES = { READ: 'read', WRITE: 'write', READWRITE: 'read and write' };
const INTERVAL_MS = 10_000;

async function look(session, signal) {
  const ask = (path, body) => session.read(path, body, signal);
  // Who may not list them may still see his own.
  const orOwn = (own) => (error) => (error.status === 403 ? own : Promise.reject(error));

  const { enabled } = await ask('auth/status');
  const { users = [] } = await ask('auth/user/list').catch(orOwn({ users: [session.user] }));
  const people = await Promise.all(users.map(async (name) => ({ name, roles: (await ask('auth/user/get', { name })).roles ?? [] })));
  const { roles: all = [] } = await ask('auth/role/list').catch(orOwn({ roles: [...new Set(people.flatMap((one) => one.roles))] }));
  const roles = await Promise.all(all.map(async (role) => ({ role, perm: role === 'root' ? [] : (await ask('auth/role/get', { role })).perm ?? [] })));
  return { enabled, people, roles };
}

export function Users({ session, place }) {
  const state = useLoad((signal) => look(session, signal), [session], INTERVAL_MS, place.visit);
  const may = ({ role, perm }) => (role === 'root' ? 'full access' : perm.map((one) => `${DOES[one.permType ?? 'READ']} ${describe(ofPermission(one))}`).join(', '));
  return html`<section class="card"><h2>Users</h2><${Loaded} state=${state}>${({ enabled, people, roles }) => html`
    <p>${enabled ? 'Authentication is enabled.' : 'Authentication is disabled: any client that can connect has full access. To enable it:'}</p>
    ${!enabled && html`<${Command}>${enableAuth(session)}<//>`}
    <${LongTable} names=${['user', 'roles']} rows=${people} render=${({ name, roles }) => html`<tr><th>${visible(name)}</th><td class="wraps">${roles.map(visible).join(', ') || 'none'}</td></tr>`} />
    <h3>Roles</h3>
    <${LongTable} names=${['role', 'permissions']} rows=${roles} render=${(one) => html`<tr><th>${visible(one.role)}</th><td class="wraps">${may(one) || 'none'}</td></tr>`} />`}<//></section>`;
}
