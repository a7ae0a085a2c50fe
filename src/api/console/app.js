// The frame of the page: where one is, whether all is well, and who one is.

import { html, render } from './vendor/preact.js';
import { Backups } from './backups.js';
import { visible } from './bytes.js';
import { Clients } from './clients.js';
import { Cluster } from './cluster.js';
import { counted, timeOfDay } from './format.js';
import { useHealth } from './health.js';
import { History } from './history.js';
import { Keys } from './keys.js';
import { Keyspaces, Selector } from './keyspaces.js';
import { Login } from './login.js';
import { logOut } from './logins.js';
import { mayLeave, usePlace } from './place.js';
import { useSession } from './session.js';
import { Space } from './space.js';
import { useSurvey } from './survey.js';
import { Users } from './users.js';
import { Watch } from './watch.js';

const TABS = { cluster: Cluster, keyspaces: Keyspaces, keys: Keys, history: History, watch: Watch, space: Space, clients: Clients, users: Users, backups: Backups };

function verdictOf(session, survey) {
  if (session && !session.isOpen) return ['', 'Login required'];
  if (!survey) return ['', 'Loading'];
  const { trouble, diagnosis: { error, problems } } = survey;
  if (trouble && !trouble.isRefusal) return ['bad', trouble.isRunning ? 'Not serving' : 'Unreachable'];
  if (error) return ['bad', 'Not checked'];
  return problems.length > 0 ? ['bad', counted(problems.length, 'problem')] : ['good', 'Healthy'];
}

/** @param {{session: import('./session.js').Session}} props */
function Who({ session }) {
  const { user, hasAuth, hasPassword, isAdministrator, keyspace } = session;
  const who = user ? html`as <b>${visible(user)}</b>${isAdministrator ? ' (administrator)' : hasPassword ? '' : ' (certificate)'}` : hasAuth ? 'not logged in' : 'without authentication';
  return html`<span class="who">In <b>${keyspace}</b> ${who}
    ${hasPassword && html` <button class="quiet" onClick=${() => mayLeave() && logOut()}>Log out</button>`}</span>`;
}

/** @param {{survey: any}} props */
function Trouble({ survey: { trouble, samples } }) {
  const last = samples.at(-1);
  const others = (last?.members ?? []).filter(({ base, answers }) => answers && base);
  return html`<p class="card bad" role="alert">This member is ${trouble.isRunning ? `running, but not serving requests. ${trouble.message}` : 'unreachable.'}${' '}
    ${last && `What you see is as of ${timeOfDay(last.at * 1000)}. `}
    ${others.length > 0 && html`Try the console of ${others.map(({ name, base }) => html`<a href="${base}/console${location.search}">${name}</a> `)}`}</p>`;
}

function App() {
  const place = usePlace();
  const { session: ofAddress } = useSession('');
  const selected = useSession(place.selector);

  // A keyspace's own port, host name or certificate leads to no other keyspace.
  const cluster = ofAddress?.isNamed ? null : ofAddress;
  const health = useHealth(cluster?.isOpen ? cluster : null);
  const tabs = Object.keys(TABS).filter((name) => name !== 'keyspaces' || !ofAddress?.isNamed);
  const tab = tabs.includes(place.tab) ? place.tab : 'cluster';

  // A user who may not see the cluster gets the health of the keyspace.
  const surveyor = cluster?.isOpen ? cluster : ofAddress && (selected.session ?? (selected.error && ofAddress));
  const survey = useSurvey(surveyor?.isOpen ? surveyor : null);
  const [tone, verdict] = verdictOf(surveyor, survey);

  const session = { keyspaces: cluster, cluster: surveyor }[tab] ?? (ofAddress && selected.session);
  const isTroubled = survey?.trouble && !survey.trouble.isRefusal;
  const mayAdminister = Boolean(session?.scope && health.data && !health.data.error);
  return html`
    <header>
      <a class="name" href="#cluster">Quorate</a>
      <a class="verdict ${tone}" href="#cluster" role="status">${verdict}</a>
      <nav>${tabs.map((name) => html`<a href="#${name}" aria-current=${name === tab ? 'page' : undefined}>${name}</a>`)}</nav>
      ${cluster && (session !== cluster || (tab === 'cluster' && !cluster.isOpen)) && html`<${Selector} selector=${place.selector} health=${health.data} />`}
      ${session && html`<${Who} session=${session} />`}
    </header>
    <main>
      ${isTroubled && html`<${Trouble} survey=${survey} />`}
      ${!session && (selected.error ? html`<p class="card bad" role="alert">${selected.error.message}</p>` : html`<p>Loading …</p>`)}
      ${session && !session.isOpen && html`<${Login} key=${`login ${session.id}`} session=${session} mayAdminister=${mayAdminister} />`}
      ${session && (session.isOpen || session.isExpired) && html`<div class="tab ${isTroubled ? 'troubled' : ''}" key=${`${tab} ${session.id}`} hidden=${session.isExpired}>
        <${TABS[tab]} session=${session} place=${place} cluster=${cluster} survey=${survey} health=${health} /></div>`}
    </main>`;
}

render(html`<${App} />`, document.body);
