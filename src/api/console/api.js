// HTTP requests to the members. Whatever depends on a user or a keyspace goes through a `Session`.

import { Failure, asFailure, failureOf } from './errors.js';

const REFUSES_PAGE = 'it runs, but does not know this page as a member of its cluster. Run `quorate ctl diagnose` with all endpoints';

let isAdvertised = true;
/** @type {Set<string>} The members that have refused a login. Their /metrics would omit root's series without an error. */
const needVouching = new Set();

/** @param {string[]} urls The members' client URLs. */
export function setMemberUrls(urls) {
  isAdvertised = urls.includes(location.origin);
}

/** @type {(base: string, path: string, options: RequestInit) => Promise<?Response>} Null if the page's member cannot pass the request on. */
async function throughOwnMember(base, path, options) {
  const response = await fetch(path, { ...options, cache: 'no-store', headers: { ...options.headers, 'Quorate-Member': base } }).catch(() => null);
  return response?.status === 421 ? null : response;
}

/**
 * Other members refuse a page at an address that they do not know, such as a port forward. They get no certificate from
 * the browser, and lose a simple token when they restart. In all these cases the page's own member vouches for it.
 * @type {(base: string, path: string, options: RequestInit) => Promise<Response>}
 */
async function sendToOther(base, path, options) {
  const passedOn = (!isAdvertised || needVouching.has(base)) && (await throughOwnMember(base, path, options));
  if (passedOn) return passedOn;

  try {
    const response = await fetch(base + path, options);
    if (response.status === 401) needVouching.add(base);
    return (response.status === 401 && (await throughOwnMember(base, path, options))) || response;
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
    const passedOn = location.protocol === 'https:' && (await throughOwnMember(base, path, options));
    if (passedOn) return passedOn;

    // A browser does not tell a page whether it was refused or has had no answer.
    const runs = await fetch(`${base}/console/style.css`, { mode: 'no-cors', signal: options.signal }).catch(() => null);
    throw runs ? new Failure(REFUSES_PAGE, 502) : error;
  }
}

/**
 * Returns a successful response, or throws a `Failure`. `base` is the member's URL, or empty for the page's own.
 * @type {(base: string, path: string, options: RequestInit) => Promise<Response>}
 */
export async function send(base, path, options) {
  try {
    const response = await (base ? sendToOther(base, path, options) : fetch(path, options));
    if (!response.ok) throw await failureOf(response);
    return response;
  } catch (error) {
    throw asFailure(error);
  }
}

let ownReadMs = 0;

/** @param {number} ms How long the page's own member has just taken for a linearizable read. */
export function setOwnReadMs(ms) {
  ownReadMs = ms;
}

// Another member may be one that cannot be reached from here: nobody waits long for it. On a slow cluster, it gets the time
// for a connection, a preflight request, the request itself and a quorum.
export const patience = (base) => AbortSignal.timeout((base ? 2_000 : 10_000) + 4 * ownReadMs);

/** @type {(response: Response) => AsyncGenerator<any>} The messages of a stream. */
export async function* messagesOf(response) {
  const reader = /** @type {ReadableStream} */ (response.body).pipeThrough(new TextDecoderStream()).getReader();
  // A long line comes in many pieces, which are put together once.
  let pieces = [];
  try {
    for (;;) {
      const { value, done } = await reader.read();
      if (done) return;
      const lines = value.split('\n');
      pieces.push(lines.shift());
      for (const next of lines) {
        const line = pieces.join('');
        pieces = [next];
        if (!line) continue;
        const { error, result } = JSON.parse(line);
        if (error) throw new Failure(error.message ?? error, { 3: 400, 5: 404, 7: 403, 16: 401 }[error.code ?? error.grpc_code] ?? 503);
        yield result;
      }
    }
  } catch (error) {
    throw asFailure(error);
  } finally {
    // A browser has only six connections to a host.
    reader.cancel().catch(() => {});
  }
}

/** @type {(text: string) => [name: string, labels: string, value: number][]} The lines of a metrics page. */
export const metrics = (text) =>
  text.split('\n').flatMap((line) => {
    const parts = /^([a-z_]+)(?:\{(.*)\})? (\S+)$/.exec(line);
    return parts ? [[parts[1], parts[2] ?? '', Number(parts[3].replace('+Inf', 'Infinity'))]] : [];
  });
