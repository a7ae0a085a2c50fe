// The form that takes the place of a tab until the user has logged in.

import { html, useLayoutEffect, useRef, useState } from './vendor/preact.js';
import { logOut } from './logins.js';
import { go, linkTo, mayLeave } from './place.js';
import { AS_ROOT_OF } from './session.js';

/** @param {{session: import('./session.js').Session, mayAdminister: boolean}} props */
export function Login({ session, mayAdminister }) {
  const [why, setWhy] = useState('');
  const form = useRef();
  useLayoutEffect(() => {
    // A question of the hidden tab would block this form.
    document.querySelector('dialog')?.close();
    form.current.elements[session.isExpired ? 'password' : 'name'].focus();
  }, []);

  /** @param {SubmitEvent} event */
  const submit = (event) => {
    event.preventDefault();
    const { name, password } = form.current.elements;
    if (name.value === session.user || mayLeave()) session.logIn(name.value, password.value).catch((error) => setWhy(error.message));
  };
  const administer = () => go(linkTo(AS_ROOT_OF + session.keyspace, location.hash));

  return html`<form class="card sign-in" ref=${form} onSubmit=${submit}>
    <h2>Log in to the keyspace ${session.isAdministrator ? 'default' : session.keyspace}</h2>
    ${session.isExpired && html`<p class="warn" role="alert">Your session has expired. Log in again to continue where you were.</p>`}
    <label>User <input name="name" required autocomplete="username" defaultValue=${session.user} /></label>
    <label>Password <input name="password" type="password" autocomplete="current-password" /></label>
    ${why && html`<p class="bad" role="alert">${why}</p>`}
    <p><button>Log in</button> ${session.isExpired && html`<button type="button" class="quiet" onClick=${() => mayLeave() && logOut()}>Log out</button>`}</p>
    ${mayAdminister && html`<p><button type="button" class="quiet" onClick=${administer}>Continue as the cluster's administrator</button>${' '}
      <small>This is recorded.</small></p>`}
  </form>`;
}
