// The button that disarms a keyspace's NOSPACE alarms.

import { html } from './vendor/preact.js';
import { Action, where } from './actions.js';

/** @param {{session: import('./session.js').Session}} props */
export function Disarm({ session }) {
  const disarm = async () => {
    const { alarms = [] } = await session.read('maintenance/alarm', { action: 'GET' });
    const ofSpace = alarms.filter((/** @type {any} */ { alarm }) => alarm === 'NOSPACE');
    for (const alarm of ofSpace) await session.write('maintenance/alarm', { action: 'DEACTIVATE', ...alarm });

    if (ofSpace.length < alarms.length) throw new Error('A CORRUPT alarm remains. The Cluster tab says what to do.');
    return 'Disarmed.';
  };

  const body = html`${where(session)}<p>The alarm returns unless there is free space now.</p>`;
  return html`<${Action} quiet label="Disarm alarm" question=${{ title: 'Disarm the NOSPACE alarm?', body, answer: 'Disarm it' }} run=${disarm} />`;
}
