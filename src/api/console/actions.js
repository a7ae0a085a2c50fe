// Buttons that change something. A destructive one first opens a dialog, which a double click cannot pass.

import { html, useEffect, useLayoutEffect, useRef, useState } from './vendor/preact.js';

/** Longer than the pause within a double click. */
const ARMED_AFTER_MS = 700;

/**
 * @typedef {object} Question
 * @property {string} title
 * @property {unknown} [body] May have form fields.
 * @property {string} answer The label of the button that goes ahead.
 */

/** @param {{question: Question, onAnswer: (form: ?FormData) => void}} props */
function Dialog({ question: { title, body, answer }, onAnswer }) {
  const dialog = useRef();
  const [isArmed, setArmed] = useState(false);
  useLayoutEffect(() => {
    dialog.current.showModal();
    const timer = setTimeout(() => setArmed(true), ARMED_AFTER_MS);
    return () => clearTimeout(timer);
  }, []);

  /** @param {?FormData} form */
  const close = (form) => {
    // Closing returns the focus to the button that has opened the dialog.
    dialog.current.close();
    onAnswer(form);
  };
  /** @param {SubmitEvent & {target: HTMLFormElement}} event */
  const submit = (event) => {
    event.preventDefault();
    if (isArmed) close(new FormData(event.target));
  };
  /** @param {MouseEvent} event */
  const ignoreRepeated = (event) => event.detail > 1 && event.preventDefault();

  // Cancel comes first, so that it has the focus unless there is a field.
  return html`<dialog ref=${dialog} aria-label=${title} onClose=${() => onAnswer(null)}><form onSubmit=${submit}>
    <h2>${title}</h2>${body}
    <p><button type="button" class="quiet" onClick=${(/** @type {MouseEvent} */ event) => event.detail < 2 && close(null)}>Cancel</button>${' '}
      <button class="danger" disabled=${!isArmed} onClick=${ignoreRepeated}>${answer}</button></p>
  </form></dialog>`;
}

/**
 * @param {object} props
 * @param {string} props.label
 * @param {(form: FormData) => Promise<string | void>} props.run May return what to report.
 * @param {Question} [props.question]
 * @param {boolean} [props.quiet]
 */
export function Action({ label, run, question, quiet }) {
  const [asked, setAsked] = useState(null);
  const [outcome, setOutcome] = useState(null);
  const [isBusy, setBusy] = useState(false);
  const running = useRef(false);

  /** @type {(action: typeof run, form: FormData) => Promise<void>} */
  const perform = async (action, form) => {
    running.current = true;
    setBusy(true);
    setOutcome(null);
    try {
      setOutcome({ text: await action(form) });
    } catch (error) {
      setOutcome({ text: /** @type {Error} */ (error).message, hasFailed: true });
    }
    running.current = false;
    setBusy(false);
  };

  /** @param {MouseEvent} event */
  const click = (event) => {
    // The second click of a double click may land on a button that has only just appeared.
    if (running.current || event.detail > 1) return;

    // The user agrees to what the page shows now, so the dialog keeps this action while the data changes.
    if (question) setAsked({ question, run });
    else perform(run, new FormData());
  };
  /** @param {?FormData} form */
  const answer = (form) => {
    setAsked(null);
    if (form) perform(asked.run, form);
  };
  useEffect(() => setOutcome(null), [label]);

  return html`<button type="button" class=${quiet ? 'quiet' : ''} aria-busy=${isBusy} onClick=${click}>${label}</button>${' '}
    ${asked && html`<${Dialog} question=${asked.question} onAnswer=${answer} />`}
    ${outcome?.text && html`<span class=${outcome.hasFailed ? 'bad' : 'good'} role=${outcome.hasFailed ? 'alert' : 'status'}>${outcome.text} </span>`}`;
}

/** @type {(session: import('./session.js').Session) => unknown} Says in a dialog where the action applies. */
export const where = (session) => html`<p>In the keyspace <b>${session.keyspace}</b>.</p>`;
