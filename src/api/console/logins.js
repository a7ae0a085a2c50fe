// Who has logged in to which keyspace in this browser tab. Each keyspace has its own users.
//
// A *scope* is a keyspace's name, or empty for the one that the page's address leads to.

import { useEffect, useReducer } from './vendor/preact.js';

/** @typedef {{user: string, token: string}} Login The token is empty once it has expired. */

const changes = new EventTarget();

/** @type {(scope: string) => ?Login} */
export const loginOf = (scope) => JSON.parse(sessionStorage.getItem(`login:${scope}`) ?? 'null');

/** @type {(scope: string, login: Login) => void} */
export function setLogin(scope, login) {
  sessionStorage.setItem(`login:${scope}`, JSON.stringify(login));
  changes.dispatchEvent(new Event('change'));
}

/** Ends the logins to all keyspaces, so that the next person at this browser finds none. */
export function logOut() {
  sessionStorage.clear();
  changes.dispatchEvent(new Event('change'));
}

/** @type {(signal: AbortSignal) => Promise<void>} Resolves at the next change of any login, or once `signal` aborts. */
export const nextChange = (signal) =>
  new Promise((resolve) => {
    changes.addEventListener('change', () => resolve(), { once: true, signal });
    signal.addEventListener('abort', () => resolve(), { once: true });
  });

/** Renders the calling component again whenever a login changes. */
export function useLogins() {
  const [, render] = useReducer((/** @type {number} */ turn) => turn + 1, 0);
  useEffect(() => {
    changes.addEventListener('change', render);
    return () => changes.removeEventListener('change', render);
  }, []);
}
