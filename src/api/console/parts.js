// What several rooms of the page are made of.

import { html, useState } from './vendor/preact.js';
import { escaped, unescaped, visible } from './bytes.js';
import { count } from './format.js';
import { go, link } from './place.js';

const PAGE_ROWS = 100;

export const Command = ({ children }) => html`<pre class="command" tabindex="0"><code>${children}</code></pre>`;

/**
 * The text of a finding, with its commands as code and its pages of the manual as links.
 * @param {{text: string}} props
 */
export const Prose = ({ text }) =>
  visible(text).split(/(`[^`]+`|\bdocs\/[\w/-]+\.md)/).map((part, at) => {
    if (at % 2 === 0) return part;
    return part.startsWith('`') ? html`<code>${part.slice(1, -1)}</code>` : html`<a href="/console/${part}" target="_blank">${part}</a>`;
  });

/**
 * The way from all keys to a prefix, and a field to enter another.
 * @param {{tab: string, prefix: string, button?: string}} props
 */
export function PrefixPath({ tab, prefix, button = 'Go' }) {
  const [why, setWhy] = useState('');
  /** @param {SubmitEvent & {target: any}} event */
  const enter = (event) => {
    event.preventDefault();
    try {
      go(link(tab, unescaped(event.target.elements.prefix.value)));
      setWhy('');
    } catch (error) {
      setWhy(/** @type {Error} */ (error).message);
    }
  };

  const parts = prefix.split(/(?<=.\/)/s).filter(Boolean);
  return html`<form class="path" onSubmit=${enter}>
    <a href=${link(tab)}>all keys</a>${parts.map((part, at) => html` › <a href=${link(tab, parts.slice(0, at + 1).join(''))}>${escaped(part)}</a>`)}
    <span class="field"><input name="prefix" placeholder="key prefix" aria-label="prefix" key=${prefix} defaultValue=${escaped(prefix)} /> <button class="quiet">${button}</button></span>
    </form>${why && html`<p class="bad" role="alert">${why}</p>`}`;
}

/**
 * A table that shows its rows a hundred at a time.
 * @param {{names: string[], rows: any[], render: (row: any) => unknown}} props
 */
export function LongTable({ names, rows, render }) {
  const [limit, setLimit] = useState(PAGE_ROWS);
  return html`<div class="scrolls" tabindex="0"><table><thead><tr>${names.map((name) => html`<th>${name}</th>`)}</tr></thead>
    <tbody>${rows.slice(0, limit).map(render)}</tbody></table></div>
    ${rows.length > limit && html`<p>Showing ${count(limit)} of ${count(rows.length)} <button class="quiet" onClick=${() => setLimit(limit + PAGE_ROWS)}>Show more</button></p>`}`;
}

/** @type {(parts: BlobPart[], name: string) => void} */
export function download(parts, name) {
  const anchor = document.createElement('a');
  anchor.href = URL.createObjectURL(new Blob(parts, { type: 'application/octet-stream' }));
  anchor.download = name;
  anchor.click();
  setTimeout(() => URL.revokeObjectURL(anchor.href), 60_000);
}
