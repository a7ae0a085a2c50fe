// Every command that the console shows. `tests/it/console/commands.rs` runs each, and compares it with the manual.

import { digits, toText } from './bytes.js';

/** @typedef {import('./session.js').Session} Session */

/** @type {(text: string) => string} Quotes text as one word of a shell command. */
const word = (text) => (/^[\w./:@,=-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

/** @type {(bytes: string) => string} */
function keyWord(bytes) {
  const text = toText(bytes);
  return text !== null && !/[\t\n\r]/.test(text) ? word(text) : `$'${Array.from(bytes, (byte) => `\\x${digits(byte)}`).join('')}'`;
}

/** @type {(session: Session) => string} The flags with which a tool acts as `session` does. */
function connection({ selector, user, hasAuth, hasPassword }) {
  // A tenant is shown a command for the cluster's root, as whom nobody has logged in here.
  const login = hasPassword ? user : hasAuth && !user && 'root';
  const flags = [`--endpoints=${location.origin}`, selector && `--keyspace=${selector}`, login && `--user=${login}`];
  return flags.flatMap((flag) => (flag ? [word(flag)] : [])).join(' ');
}

/** @type {(session: Session) => string} */
const ctl = (session) => `quorate ctl ${connection(session)}`;

/** @type {(session: Session) => string} */
export const enableAuth = (session) => `${ctl(session)} user add root\n${ctl(session)} auth enable`;

/** @type {(session: Session) => string} */
export const createKeyspace = (session) => `${ctl(session)} keyspace create team-1`;

/** @type {(session: Session, key: string) => string} */
export const decodeObject = (session, key) => `${ctl(session)} get --as yaml -- ${keyWord(key)}`;

/** @type {(session: Session) => string} */
export const backUpContinuously = (session) => `quorate utl backup run backups ${connection(session)}`;

/** @type {(cluster: ?Session, name: string) => string} Without the cluster's session, its endpoints are unknown. */
export const restoreKeyspace = (cluster, name) =>
  `${cluster ? ctl(cluster) : 'quorate ctl'} keyspace restore ${word(`${name.slice(0, 54)}-restored`)} backup.db`;

/** @type {(members: {name: string, peerURLs: string[]}[], name: string, token: string) => string} */
export function restoreMember(members, name, token) {
  const cluster = members.flatMap((member) => member.peerURLs.map((url) => `${member.name}=${url}`));
  const own = members.find((member) => member.name === name)?.peerURLs ?? [];
  return `quorate utl snapshot restore backup.db --data-dir ${word(`${name}.restored`)} \\
  --name ${word(name)} --initial-advertise-peer-urls ${word(own.join())} --initial-cluster-token ${token} \\
  --initial-cluster ${word(cluster.join())}`;
}
