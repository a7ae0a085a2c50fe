// The frame of the page: where one is, whether all is well, and who one is.

import { html, render, useEffect, useReducer, useState } from './vendor/preact.js';
import { Refused, fromHash, keyspace, shownName, signIn, signOut, user } from './api.js';
import { follow, samples } from './survey.js';
import { Cluster } from './cluster.js';
import { pollHealth } from './health.js';
import { Keyspaces, Selector } from './keyspaces.js';
import { Keys } from './keys.js';
import { Watch } from './watch.js';
import { Users } from './users.js';
import { Backups } from './backups.js';

const ROOMS = { cluster: Cluster, keyspaces: Keyspaces, keys: Keys, watch: Watch, users: Users, backups: Backups };
// The other tabs are about the selected keyspace.
const CLUSTER_TABS = ['cluster', 'keyspaces'];

// #room/and the bytes that it is about.
const place = () => {
  const [room, rest] = /^#?([a-z]*)\/?(.*)$/s.exec(location.hash).slice(1);
  return [ROOMS[room] ? room : 'cluster', fromHash(rest)];
};

function SignIn({ done, scope, ...props }) {
  const [why, setWhy] = useState(props.why);
  const send = async (event) => {
    event.preventDefault();
    const { name, password } = Object.fromEntries(new FormData(event.target));
    try {
      await signIn(name, password, scope);
      done();
    } catch (error) {
      setWhy(error.message);
    }
  };
  return html`<form class="card sign-in" onSubmit=${send}>
    <h2>Log in${scope && ` to keyspace ${scope}`}</h2>
    <label>User <input name="name" required autofocus autocomplete="username" /></label>
    <label>Password <input name="password" type="password" autocomplete="current-password" /></label>
    ${why && html`<p class="bad">${why}</p>`}
    <p><button>Log in</button> <button type="button" class="quiet" onClick=${done}>Cancel</button></p>
  </form>`;
}

function App() {
  const [[room, rest], go] = useState(place());
  const [trouble, setTrouble] = useState(null);
  const [health, setHealth] = useState(null);
  const [diagnosis, setDiagnosis] = useState({});
  const [signsIn, setSignsIn] = useState(false);
  const [, again] = useReducer((n) => n + 1, 0);
  useEffect(() => {
    addEventListener('hashchange', () => go(place()));
    addEventListener('popstate', () => go(place()));
    pollHealth(setHealth);
    follow((error, found) => (setTrouble(error), setDiagnosis(found)));
  }, []);
  const now = samples.at(-1);
  const wrong = diagnosis.problems ?? [];
  const isClusterTab = CLUSTER_TABS.includes(room);
  const scope = isClusterTab ? '' : keyspace();
  const Room = ROOMS[room];
  // Whoever has to sign in, or whose time is over.
  const isStranger = trouble instanceof Refused;
  const verdict = isStranger ? ['', 'Login required'] : trouble ? ['bad', trouble.isRunning ? 'Not serving' : 'Unreachable'] : !now || !health ? ['', 'Loading'] : diagnosis.error ? ['bad', 'Not checked'] : wrong.length ? ['bad', `${wrong.length} ${wrong.length === 1 ? 'problem' : 'problems'}`] : ['good', 'Healthy'];
  return html`
    <header>
      <a class="name" href="#cluster">Quorate</a>
      <a class="verdict ${verdict[0]}" href="#cluster" role="status">${verdict[1]}</a>
      <nav>${Object.keys(ROOMS).map((name) => html`<a href="#${name}" aria-current=${name === room ? 'page' : undefined}>${name}</a>`)}</nav>
      ${!isClusterTab && html`<${Selector} health=${health} />`}
      <span class="who">${user(scope)
        ? html`${shownName(user(scope))} <button class="quiet" onClick=${() => (signOut(scope), again())}>Log out</button>`
        : html`<button class="quiet" onClick=${() => setSignsIn(true)}>Log in</button>`}</span>
    </header>
    <main>
      ${trouble && !isStranger && html`<p class="card bad" role="alert">This member is ${trouble.isRunning ? 'running but not serving requests' : 'unreachable'}: ${trouble.message}</p>`}
      ${(signsIn || (isStranger && !scope)) && html`<${SignIn} key=${`sign-in ${scope}`} scope=${scope} why=${isStranger && !scope ? trouble.message : ''} done=${() => (setSignsIn(false), scope || setTrouble(null))} />`}
      <${Room} key=${`${room} ${scope}`} now=${now} health=${health} diagnosis=${diagnosis} rest=${rest} who=${user(scope)} />
    </main>`;
}

render(html`<${App} />`, document.body);
