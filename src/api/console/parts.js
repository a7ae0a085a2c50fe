// What several rooms of the page are made of.

import { html, useState } from './vendor/preact.js';
import { shownName } from './api.js';

// A button whose work may fail, and says so; `sure` is asked before it is done.
export function Act({ label, sure, run, quiet }) {
  const [state, set] = useState('');
  const act = async () => {
    if (sure && state !== 'sure') return set('sure');
    set('busy');
    try {
      await run();
      set('');
    } catch (error) {
      set(error.message);
    }
  };
  const text = state === 'sure' ? sure : state === 'busy' ? `${label} …` : label;
  return html`<button class=${quiet ? 'quiet' : ''} disabled=${state === 'busy'} onClick=${act} onBlur=${() => state === 'sure' && set('')}>${text}</button>
    ${!['', 'sure', 'busy'].includes(state) && html` <span class="bad" role="alert">${state}</span>`}`;
}

export const Command = ({ children }) => html`<pre class="command"><code>${children}</code></pre>`;

/**
 * The text of a finding, with its commands as code and its pages of the manual as links.
 * @param {{text: string}} props
 */
export const Prose = ({ text }) =>
  shownName(text).split(/(`[^`]+`|\bdocs\/[\w/-]+\.md)/).map((part, at) => {
    if (at % 2 === 0) return part;
    return part.startsWith('`') ? html`<code>${part.slice(1, -1)}</code>` : html`<a href="/console/${part}" target="_blank">${part}</a>`;
  });
