// Creating and editing keys. A write succeeds only if the key is still as the user has seen it.

import { html, useMemo, useState } from './vendor/preact.js';
import { Action, where } from './actions.js';
import { escaped, escapedLines, fromArray, fromText, toText, unescaped } from './bytes.js';
import { mayLeave, useUnsaved } from './place.js';

/** @typedef {import('./session.js').Session} Session */
/** @typedef {import('./key.js').KeyState} KeyState */
/** @typedef {{text: string, isEscaped: boolean}} Draft */

/**
 * @param {Session} session
 * @param {string} name
 * @param {string | undefined} revision The key's mod revision, or undefined if it must not exist.
 * @param {?string} value Null deletes the key.
 */
export async function changeIfUnchanged(session, name, revision, value) {
  const key = btoa(name);
  const change = value === null ? { request_delete_range: { key } } : { request_put: { key, value: btoa(value), ignore_lease: Boolean(revision) } };
  const { succeeded, responses } = await session.write('kv/txn', {
    compare: [{ key, target: 'MOD', result: 'EQUAL', mod_revision: revision ?? 0 }],
    success: [change],
    failure: [{ request_range: { key } }],
  });
  if (succeeded) return;

  // An earlier attempt whose answer was lost may have made this very change.
  const [found] = responses[0].response_range.kvs ?? [];
  if ((found ? atob(found.value ?? '') : null) === value) return;
  throw new Error(revision ? 'The key has changed meanwhile, so nothing was done.' : 'This key already exists.');
}

/** @type {(bytes: string, wantsEscapes?: boolean) => Draft} A text field would change a carriage return. */
function draftOf(bytes, wantsEscapes = false) {
  const text = wantsEscapes || bytes.includes('\r') ? null : toText(bytes);
  return text === null ? { text: escapedLines(bytes), isEscaped: true } : { text, isEscaped: false };
}

/** @type {(draft: Draft) => string} */
const bytesOf = ({ text, isEscaped }) => (isEscaped ? unescaped(text) : fromText(text));

/** @param {{draft: Draft, setDraft: (draft: Draft) => void}} props */
function ValueField({ draft, setDraft }) {
  const [why, setWhy] = useState('');
  /** @param {Event & {target: HTMLInputElement}} event */
  const toggle = ({ target }) => {
    try {
      const next = draftOf(bytesOf(draft), target.checked);
      setWhy(next.isEscaped === target.checked ? '' : 'This value is not plain text.');
      setDraft(next);
    } catch (error) {
      setWhy(/** @type {Error} */ (error).message);
    }
    target.checked = draft.isEscaped;
  };
  /** @param {Event & {target: HTMLInputElement}} event */
  const load = async ({ target }) => {
    const file = target.files?.[0];
    if (file) setDraft(draftOf(fromArray(new Uint8Array(await file.arrayBuffer()))));
  };

  return html`<label>Value <textarea rows="10" spellcheck=${false} value=${draft.text}
      onInput=${(/** @type {any} */ event) => setDraft({ ...draft, text: event.target.value })}></textarea></label>
    <label class="inline"><input type="checkbox" checked=${draft.isEscaped} onChange=${toggle} /> Write bytes as \\xff, and a backslash as \\\\</label>
    ${why && html`<p class="bad" role="alert">${why}</p>`}
    <label>Or take the value from a file <input type="file" onChange=${load} /></label>`;
}

/** @param {{session: Session, name: string, base: KeyState, current?: KeyState, onChange: () => void, onClose: () => void}} props */
export function Editor({ session, name, base, current, onChange, onClose }) {
  const original = useMemo(() => draftOf(base.value), [base]);
  const [draft, setDraft] = useState(original);
  useUnsaved(draft.text !== original.text);

  /** @param {KeyState} seen */
  const saveOver = async (seen) => {
    await changeIfUnchanged(session, name, seen.kv?.mod_revision, bytesOf(draft)).finally(onChange);
    onClose();
  };

  const other = current && current.kv?.mod_revision !== base.kv.mod_revision ? current : null;
  const isSaved = other?.kv && draftOf(other.value, draft.isEscaped).text === draft.text;
  const question = { title: `Overwrite the other change of ${escaped(name)}?`, body: where(session), answer: 'Overwrite it' };
  return html`<${ValueField} draft=${draft} setDraft=${setDraft} />
    <p><${Action} label="Save" run=${() => saveOver(base)} />
      <button class="quiet" onClick=${() => (isSaved || mayLeave()) && onClose()}>${isSaved ? 'Close' : 'Cancel'}</button></p>
    ${isSaved && html`<p class="good" role="status">The key now has the value that you have entered.</p>`}
    ${other && !isSaved && html`<p class="bad">The key has changed since you began to edit it. Its current state is above.</p>
      <p><${Action} quiet label="Overwrite" question=${question} run=${() => saveOver(other)} /></p>`}`;
}

/** @param {{session: Session, prefix: string, onChange: () => void, onClose: () => void}} props */
function NewKeyForm({ session, prefix, onChange, onClose }) {
  const [key, setKey] = useState(escaped(prefix));
  const [draft, setDraft] = useState(draftOf(''));
  useUnsaved(draft.text !== '' || key !== escaped(prefix));

  const create = async () => {
    await changeIfUnchanged(session, unescaped(key), undefined, bytesOf(draft)).finally(onChange);
    onClose();
  };
  return html`<div class="new"><h3>New key in the keyspace ${session.keyspace}</h3>
    <label>Key <small>with bytes as \\xff, and a backslash as \\\\</small>
      <input name="key" value=${key} onInput=${(/** @type {any} */ event) => setKey(event.target.value)} /></label>
    <${ValueField} draft=${draft} setDraft=${setDraft} />
    <${Action} label="Create" run=${create} /> <button class="quiet" onClick=${() => mayLeave() && onClose()}>Cancel</button></div>`;
}

/** @param {{session: Session, prefix: string, onChange: () => void}} props */
export function NewKey(props) {
  const [isOpen, setOpen] = useState(false);
  if (isOpen) return html`<${NewKeyForm} ...${props} onClose=${() => setOpen(false)} />`;
  return html`<button class="quiet" onClick=${() => setOpen(true)}>New key</button>`;
}
