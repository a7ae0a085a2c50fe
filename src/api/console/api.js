// What the page asks: the members' JSON gateways and metrics, with the token of whoever has signed in.
//
// Keys and values are strings of bytes (a character for each), as atob gives them; `shown` makes text of them.

/** @type {(name: string) => boolean} */
export const isKeyspaceName = (name) => /^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$/.test(name);

/**
 * The selected keyspace. It is part of the address, so that links and reloads keep it.
 * @returns {string} Empty for the keyspace that the page's host and port lead to, normally the default one.
 */
export function keyspace() {
  const name = new URLSearchParams(location.search).get('keyspace') ?? '';
  // A malformed name is sent too: the member refuses it, instead of the page editing the default keyspace.
  return name === 'default' ? '' : encodeURIComponent(name);
}

/**
 * @param {string} name
 * @param {string} [hash] The tab to open.
 */
export function selectKeyspace(name, hash = location.hash) {
  history.pushState(null, '', `${location.pathname}${name === 'default' ? '' : `?keyspace=${name}`}${hash}`);
  dispatchEvent(new PopStateEvent('popstate'));
}

// Each keyspace has its own users, so there is one session for each. `scope` is a value of `keyspace()`.
/** @type {(item: string, scope: string) => string} */
const stored = (item, scope) => (scope ? `${item}:${scope}` : item);
/** @type {(scope?: string) => string} */
export const user = (scope = keyspace()) => sessionStorage.getItem(stored('user', scope)) ?? '';

/** @type {(name: string, password: string, scope: string) => Promise<void>} */
export async function signIn(name, password, scope) {
  signOut(scope);
  const { token } = await ask('auth/authenticate', { name, password }, '', scope);
  sessionStorage.setItem(stored('token', scope), token);
  sessionStorage.setItem(stored('user', scope), name);
}

/** @param {string} scope */
export function signOut(scope) {
  for (const item of ['token', 'user']) sessionStorage.removeItem(stored(item, scope));
}

const REFUSES_PAGE = 'it runs, but does not know this page as a member of its cluster. Run `quorate ctl diagnose` with all endpoints';

let isAdvertised = true;

/** @param {string[]} urls The members' client URLs. */
export function setMemberUrls(urls) {
  isAdvertised = urls.includes(location.origin);
}

// Other members refuse a page at an address that they do not know, such as a port forward. Its own member then passes the request on.
/** @type {(base: string, path: string, options: RequestInit) => Promise<Response>} */
async function send(base, path, options) {
  if (base && !isAdvertised) {
    const response = await fetch(path, { ...options, cache: 'no-store', headers: { ...options.headers, 'Quorate-Member': base } });
    if (response.status !== 421) return response;
  }
  return fetch(base + path, options).catch(async (error) => {
    // A browser does not tell a page whether it was refused or has had no answer.
    const canAsk = base && error instanceof TypeError;
    const runs = canAsk && (await fetch(`${base}/console/style.css`, { mode: 'no-cors', signal: options.signal }).catch(() => null));
    throw runs ? new Error(REFUSES_PAGE) : error;
  });
}

/** @type {(scope: string) => Record<string, string>} */
function authorization(scope) {
  const token = sessionStorage.getItem(stored('token', scope));
  return token ? { Authorization: token } : {};
}

/** @type {(base: string, path: string, body: object, scope: string, signal?: AbortSignal, more?: object) => Promise<Response>} */
async function post(base, path, body, scope, signal, more) {
  const headers = { ...more, ...authorization(scope), ...(scope && { 'Grpc-Metadata-Quorate-Keyspace': scope }) };
  const response = await send(base, path, { method: 'POST', body: JSON.stringify(body), headers, signal });
  // Nothing polls a named keyspace, so its token expires while the page is idle.
  if (response.status === 401 && scope) signOut(scope);
  return response;
}

// Who asks, or what for, is the reason; other errors are the member's.
export class Refused extends Error {}

async function refused(response) {
  const text = await response.text();
  let words;
  try {
    const answer = JSON.parse(text);
    words = answer.message ?? answer.error?.message ?? answer.error;
  } catch {
    words = text;
  }
  words ||= response.statusText || `HTTP ${response.status}`;
  throw [400, 401, 403].includes(response.status) ? new Refused(words) : new Error(words);
}

// A member ends a request after its own timeout, which is at most 105 s. Giving up earlier would hide the result of a write.
const REQUEST_MS_MAX = 120_000;
let ownReadMs = 0;

/** @param {number} ms How long the page's own member has just taken for a linearizable read. */
export function setOwnReadMs(ms) {
  ownReadMs = ms;
}

// Another member may be one that cannot be reached from here: nobody waits long for it. On a slow cluster, it gets the time
// for a connection, a preflight request, the request itself and a quorum.
export const patience = (base) => AbortSignal.timeout((base ? 2_000 : 10_000) + 4 * ownReadMs);

// `base` is where the member is, if it is not the one that this page comes from.
export async function ask(path, body = {}, base = '', scope = keyspace(), signal = AbortSignal.timeout(REQUEST_MS_MAX)) {
  const response = await post(base, `/v3/${path}`, body, scope, signal);
  return response.ok ? response.json() : refused(response);
}

/**
 * A request about the cluster, whichever keyspace is selected.
 * @type {(path: string, body?: object, base?: string) => Promise<any>}
 */
export const askCluster = (path, body = {}, base = '') => ask(path, body, base, '');

/**
 * Like `askCluster`, for a request that the page repeats by itself. It gives up sooner, so that a silent member is reported.
 * @type {(path: string, body?: object, base?: string) => Promise<any>}
 */
export const poll = (path, body = {}, base = '') => ask(path, body, base, '', patience(base));

// The messages of a stream, until it ends or `signal` ends it. `onHeaders` gets the headers of the response.
export async function* stream(path, body, signal, { scope = keyspace(), headers, onHeaders } = {}) {
  const response = await post('', `/v3/${path}`, body, scope, signal, headers);
  if (!response.ok) await refused(response);
  onHeaders?.(response.headers);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  // A long line comes in many pieces, which are put together once.
  let pieces = [];
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = value.split('\n');
    pieces.push(lines.shift());
    for (const next of lines) {
      const line = pieces.join('');
      pieces = [next];
      if (!line) continue;
      const message = JSON.parse(line);
      if (message.error) throw new Error(message.error.message ?? message.error);
      yield message.result;
    }
  }
}

export async function page(path, base = '') {
  const response = await send(base, path, { headers: authorization(''), signal: patience(base) });
  return response.ok ? response.text() : refused(response);
}

/** @type {(text: string) => [name: string, labels: string, value: number][]} The lines of a metrics page. */
export const metrics = (text) =>
  text.split('\n').flatMap((line) => {
    const parts = /^([a-z_]+)(?:\{(.*)\})? (\S+)$/.exec(line);
    return parts ? [[parts[1], parts[2] ?? '', Number(parts[3].replace('+Inf', 'Infinity'))]] : [];
  });

const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
export const bytesOf = (text) => Uint8Array.from(text, (c) => c.charCodeAt(0));
export const fromText = (text) => Array.from(new TextEncoder().encode(text), (b) => String.fromCharCode(b)).join('');
export const isText = (bytes) => {
  try {
    return !/[\0-\x08\x0e-\x1f]/.test(utf8.decode(bytesOf(bytes)));
  } catch {
    return false;
  }
};
export const shown = (bytes) =>
  isText(bytes)
    ? utf8.decode(bytesOf(bytes))
    : bytes.replace(/[^ -~]/g, (c) => `\\x${c.charCodeAt(0).toString(16).padStart(2, '0')}`);

/** @type {(name: string) => string} Escapes the bytes of characters that are invisible or reorder the text around them. */
export const shownName = (name) =>
  name.replace(/[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\ufeff]/gu, (c) => toHash(fromText(c)).replaceAll('%', '\\x'));
/** @type {(bytes: string) => string} */
export const shownKey = (bytes) => shownName(shown(bytes));

/** @type {(text: string) => string} Quotes text as one word of a shell command. */
export const shellWord = (text) => (/^[\w./:@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);
/** @type {() => string} The start of a command for the selected keyspace, whose name comes from the page's address. */
export const ctlCommand = () => (keyspace() ? `quorate ctl --keyspace=${shellWord(keyspace())}` : 'quorate ctl');

// Bytes in the address, after the #.
export const toHash = (bytes) =>
  bytes.replace(/[^\w.~:/-]/g, (c) => `%${c.charCodeAt(0).toString(16).padStart(2, '0')}`);
export const fromHash = (hash) =>
  fromText(hash).replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));

// The end of the range of keys that begin with `prefix`.
export function after(prefix) {
  const kept = prefix.replace(/\xff+$/, '');
  return kept ? kept.slice(0, -1) + String.fromCharCode(kept.charCodeAt(kept.length - 1) + 1) : '\0';
}
export const range = (prefix) => ({ key: btoa(prefix || '\0'), range_end: btoa(after(prefix)) });

export const hex = (id) => BigInt(id ?? 0).toString(16);
export const size = (bytes) => {
  const units = ['B', 'kB', 'MB', 'GB', 'TB'];
  let unit = 0;
  for (bytes = Number(bytes ?? 0); bytes >= 999.5 && unit < 4; unit++) bytes /= 1000;
  return `${bytes.toFixed(unit && bytes < 9.95 ? 1 : 0)} ${units[unit]}`;
};
export const count = (number) => Number(number ?? 0).toLocaleString('en');
