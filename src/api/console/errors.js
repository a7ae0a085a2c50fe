// What can go wrong with a request, in a user's words.

/** A failed request. `message` is for people, and `raw` has the member's own words. */
export class Failure extends Error {
  /**
   * @param {string} raw
   * @param {number} [status] The HTTP status, or 0 if there was no complete answer.
   */
  constructor(raw, status = 0) {
    super(WORDS.find(([pattern]) => pattern.test(raw))?.[1] ?? (status ? sentence(raw) : NO_ANSWER));
    this.raw = raw;
    this.status = status;
  }

  /** Whether the reason is who has asked, or for what. Any other failure may pass. */
  get isRefusal() {
    return [400, 401, 403, 404].includes(this.status);
  }

  get needsLogin() {
    return /invalid auth token|revision of auth store is old/.test(this.raw);
  }

  /** Whether a write may have been applied despite this failure. */
  get isOutcomeUnknown() {
    return (this.status === 0 || this.status >= 500) && !/: no leader$/.test(this.raw);
  }
}

const NO_ANSWER = 'The member does not answer.';

/** @type {[RegExp, string][]} */
const WORDS = [
  [/invalid user ID or password/, 'The user name or the password is wrong.'],
  [/invalid auth token|revision of auth store is old/, 'Your session has expired.'],
  [/user name is empty/, 'Log in first.'],
  [/permission denied/, 'Your roles do not permit this. The Users tab shows what they permit.'],
  [/^quorate: keyspace not found/, 'There is no keyspace of this name.'],
  [/names two keyspaces/, 'Your port, host name or certificate leads to another keyspace than the one in the address. Remove ?keyspace from it.'],
  [/database space exceeded/, 'The keyspace or the disk is full. The Cluster tab says how to free space.'],
  [/required revision has been compacted/, 'That part of the history has been compacted.'],
  [/request is too large|larger than max/, 'This is larger than the member accepts (--max-request-bytes).'],
  [/key is not provided/, 'A key cannot be empty.'],
  [/^etcdserver: too many requests/, 'The member is overloaded, or a rate limit is reached. Try again.'],
  [/^etcdserver: no leader$/, 'The keyspace has no leader at the moment.'],
  [/^etcdserver: request timed out/, 'The cluster did not answer in time.'],
];

/** @type {(raw: string) => string} */
function sentence(raw) {
  const text = raw.trim().replace(/^(etcdserver|quorate|auth|mvcc): /, '').replace(/\.$/, '');
  return `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;
}

/** @type {(response: Response) => Promise<Failure>} */
export async function failureOf(response) {
  const text = await response.text().catch(() => '');
  let words = text;
  if (response.headers.get('content-type')?.includes('json')) {
    const answer = JSON.parse(text || '{}');
    words = answer.message ?? answer.error?.message ?? answer.error;
  }
  return new Failure(words || response.statusText || `HTTP ${response.status}`, response.status);
}

/** @type {(error: any) => Failure} Turns the browser's own errors into a missing answer. */
export const asFailure = (error) => (error instanceof Failure ? error : new Failure('this browser gets no answer'));

/** A write without a result. */
export class UnknownOutcome extends Error {
  /** @param {Failure} cause */
  constructor(cause) {
    super(`${cause.message} It is unknown whether the change was made, so check before you try again.`);
  }
}
