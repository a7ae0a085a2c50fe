// One user in one keyspace. Every request is made by a session, and every tab is rendered for one. When the user or the
// keyspace changes, the session ends, and with it its requests and everything that the page has shown for it.

import { useEffect, useMemo } from './vendor/preact.js';
import { messagesOf, patience, send } from './api.js';
import { Failure, UnknownOutcome, asFailure } from './errors.js';
import { useLoad } from './loading.js';
import { loginOf, nextChange, setLogin, useLogins } from './logins.js';

/** With this prefix, the default keyspace's root acts as the root of a named one. */
export const AS_ROOT_OF = 'root@';

// A member ends a request after its own timeout, which is at most 105 s. Giving up earlier would hide the result of a write.
const WRITE_MS_MAX = 120_000;
const READ_MS_MAX = 30_000;
const IDENTITY_INTERVAL_MS = 2_000;

/**
 * @typedef {object} Identity What `/console/identity` says of a keyspace.
 * @property {string} keyspace
 * @property {boolean} auth_enabled
 * @property {string} certificate_user Empty unless the browser's certificate is a login.
 */

/** @type {(selector: string) => Record<string, string>} */
const selecting = (selector) => (selector ? { 'Grpc-Metadata-Quorate-Keyspace': selector } : {});

/** @type {(selector: string) => string} */
const scopeOf = (selector) => (selector.startsWith(AS_ROOT_OF) ? '' : selector);

let lastId = 0;

export class Session {
  #ends = new AbortController();

  /**
   * @param {string} selector The value of `--keyspace`, or empty for the keyspace of the page's address.
   * @param {Identity} identity Of the keyspace that the user belongs to.
   */
  constructor(selector, identity) {
    this.id = ++lastId;
    this.selector = selector;
    this.scope = scopeOf(selector);
    this.isAdministrator = selector.startsWith(AS_ROOT_OF);
    this.keyspace = this.isAdministrator ? selector.slice(AS_ROOT_OF.length) : identity.keyspace;
    this.isNamed = this.keyspace !== 'default';
    this.hasAuth = identity.auth_enabled;
    this.hasPassword = this.hasAuth && loginOf(this.scope) !== null;
    this.user = this.hasAuth ? loginOf(this.scope)?.user ?? identity.certificate_user : '';
  }

  get isExpired() {
    return this.hasPassword && !loginOf(this.scope)?.token;
  }

  get isOpen() {
    return !this.hasAuth || (this.user !== '' && !this.isExpired);
  }

  end() {
    this.#ends.abort();
  }

  /** @type {(name: string, password: string) => Promise<void>} */
  async logIn(name, password) {
    const options = { method: 'POST', body: JSON.stringify({ name, password }), headers: selecting(this.scope) };
    const response = await send('', '/v3/auth/authenticate', { ...options, signal: AbortSignal.timeout(WRITE_MS_MAX) });
    setLogin(this.scope, { user: name, token: (await response.json()).token });
  }

  /** @type {(base: string, path: string, options: RequestInit, selector?: string) => Promise<Response>} */
  async #attempt(base, path, options, selector = this.selector) {
    const login = this.hasPassword ? loginOf(this.scope) : null;
    if (this.hasPassword && (login?.user !== this.user || !login.token)) throw new Failure('invalid auth token', 401);

    const headers = { ...options.headers, ...selecting(selector), ...(login && { Authorization: login.token }) };
    const signal = AbortSignal.any([this.#ends.signal, ...(options.signal ? [options.signal] : [])]);
    try {
      return await send(base, path, { ...options, headers, signal });
    } catch (error) {
      if (!base && login && asFailure(error).needsLogin) this.expire(login.token);
      throw error;
    }
  }

  /** @param {string} [token] The one that was refused. A newer one stays. */
  expire(token = loginOf(this.scope)?.token) {
    if (token && loginOf(this.scope)?.token === token) setLogin(this.scope, { user: this.user, token: '' });
  }

  /**
   * Repeats a request after the next login if the session has expired, because it has then had no effect.
   * @type {(path: string, body: string, more: {signal?: AbortSignal, timeoutMs?: number, headers?: Record<string, string>}) => Promise<Response>}
   */
  async #post(path, body, { signal: cancelled, timeoutMs, headers }) {
    const ends = AbortSignal.any([this.#ends.signal, ...(cancelled ? [cancelled] : [])]);
    for (;;) {
      while (this.isExpired && !ends.aborted) await nextChange(ends);

      const signal = timeoutMs ? AbortSignal.any([ends, AbortSignal.timeout(timeoutMs)]) : ends;
      try {
        return await this.#attempt('', `/v3/${path}`, { method: 'POST', body, headers, signal });
      } catch (error) {
        if (!this.isExpired || !asFailure(error).needsLogin || ends.aborted) throw error;
      }
    }
  }

  /** @type {(path: string, body?: object, signal?: AbortSignal) => Promise<any>} */
  async read(path, body = {}, signal = undefined) {
    return json(await this.#post(path, JSON.stringify(body), { signal, timeoutMs: READ_MS_MAX }));
  }

  /** @type {(path: string, body: object, base?: string) => Promise<any>} */
  async write(path, body, base = '') {
    try {
      const text = JSON.stringify(body);
      if (!base) return await json(await this.#post(path, text, { timeoutMs: WRITE_MS_MAX }));
      return await json(await this.#attempt(base, `/v3/${path}`, { method: 'POST', body: text, signal: AbortSignal.timeout(WRITE_MS_MAX) }));
    } catch (error) {
      const failure = asFailure(error);
      if (failure.isOutcomeUnknown) throw new UnknownOutcome(failure);
      throw failure.status >= 500 ? new Error('The keyspace had no leader, so this request changed nothing.') : failure;
    }
  }

  /** @type {(path: string, requests: object[], more: {signal?: AbortSignal, headers?: Record<string, string>}) => Promise<{headers: Headers, messages: AsyncGenerator<any>}>} */
  async stream(path, requests, more) {
    const response = await this.#post(path, requests.map((request) => JSON.stringify(request)).join('\n'), more);
    return { headers: response.headers, messages: this.#messagesOf(response) };
  }

  /** @type {(response: Response) => AsyncGenerator<any>} A session can also expire in the middle of a stream. */
  async *#messagesOf(response) {
    const token = loginOf(this.scope)?.token;
    try {
      yield* messagesOf(response);
    } catch (error) {
      if (asFailure(error).needsLogin) this.expire(token);
      throw error;
    }
  }

  /**
   * A request that the page repeats by itself. It gives up soon, so that a silent member is reported.
   * @type {(path: string, body?: object, base?: string) => Promise<any>}
   */
  async poll(path, body = {}, base = '') {
    return json(await this.#attempt(base, `/v3/${path}`, { method: 'POST', body: JSON.stringify(body), signal: patience(base) }));
  }

  /** @type {(path: string, base?: string) => Promise<string>} Fetches a page such as /metrics. */
  async page(path, base = '') {
    return (await this.#attempt(base, path, { signal: patience(base) })).text();
  }

  /** @type {(name: string) => Session} The same user as the root of a named keyspace, for as long as this session lasts. */
  administering(name) {
    const session = new Session(AS_ROOT_OF + name, { keyspace: name, auth_enabled: this.hasAuth, certificate_user: this.user });
    session.#ends = this.#ends;
    return session;
  }
}

/** @type {(response: Response) => Promise<any>} */
const json = (response) =>
  response.json().catch((error) => {
    throw asFailure(error);
  });

/**
 * Returns the session for `selector`, once the member has said which keyspace that is.
 * @type {(selector: string) => {session: ?Session, error: ?Failure}}
 */
export function useSession(selector) {
  useLogins();
  const scope = scopeOf(selector);
  const ask = async () => json(await send('', '/console/identity', { headers: selecting(scope), signal: patience('') }));
  const { data: identity, error } = useLoad(ask, [scope], IDENTITY_INTERVAL_MS);

  const inputs = [selector, JSON.stringify(identity), loginOf(scope)?.user];
  const session = useMemo(() => (identity ? new Session(selector, identity) : null), inputs);
  useEffect(() => () => session?.end(), [session]);
  return { session, error };
}
