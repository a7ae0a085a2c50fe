// What happens to keys while one looks on. A broken stream is resumed, and whatever is missing is named.

import { html, useEffect, useState } from './vendor/preact.js';
import { escaped } from './bytes.js';
import { cancellation, currentRevision, keyChangeOf } from './changes.js';
import { Failure } from './errors.js';
import { count, counted } from './format.js';
import { sleep } from './loading.js';
import { PrefixPath } from './parts.js';
import { link } from './place.js';
import { ReadablePart, toRequest } from './ranges.js';

const KEPT = 200;
// Rendering once per event would freeze the page on a busy cluster.
const RENDER_INTERVAL_MS = 200;
const RETRY_MS = 1_000;

/**
 * @typedef {object} Feed
 * @property {?bigint} next The first revision that has not been received.
 * @property {any[]} events The newest, newest first.
 * @property {number} total
 * @property {string[]} gaps
 * @property {?Error} trouble Why no stream is open.
 * @property {boolean} hasEnded
 */

/** Reads one stream into `feed`. It returns if another stream should begin at once. */
async function receive(session, range, feed, render, signal) {
  feed.next ??= (await currentRevision(session, range, signal)) + 1n;
  const create_request = { ...toRequest(range), start_revision: String(feed.next) };

  // A member without a leader would otherwise stay silent.
  const { messages } = await session.stream('watch', [{ create_request }], { signal, headers: { 'Grpc-Metadata-Hasleader': 'true' } });
  for await (const { events = [], canceled, cancel_reason, compact_revision } of messages) {
    if (compact_revision) {
      feed.gaps.push(`${feed.next} to ${BigInt(compact_revision) - 1n}`);
      feed.next = BigInt(compact_revision);
      return;
    }
    if (canceled) throw cancellation(session, cancel_reason);

    const newest = events.slice(-KEPT).map((event) => ({ revision: event.kv.mod_revision, ...keyChangeOf(event) }));
    feed.events = [...newest.reverse(), ...feed.events].slice(0, KEPT);
    feed.total += events.length;
    if (events.length > 0) feed.next = BigInt(events.at(-1).kv.mod_revision) + 1n;
    feed.trouble = null;
    render();
  }
  throw new Failure('the stream has ended');
}

function Live({ session, range, prefix }) {
  const [feed, setFeed] = useState(null);
  useEffect(() => {
    const ends = new AbortController();
    /** @type {Feed} */
    const latest = { next: null, events: [], total: 0, gaps: [], trouble: null, hasEnded: false };
    let timer = null;
    const render = () => (timer ??= setTimeout(() => ((timer = null), setFeed({ ...latest })), RENDER_INTERVAL_MS));

    const follow = async () => {
      while (!ends.signal.aborted && !latest.hasEnded) {
        await receive(session, range, latest, render, ends.signal).catch((error) => {
          latest.trouble = error;
          latest.hasEnded = error.isRefusal && !session.isExpired;
          render();
          return sleep(RETRY_MS);
        });
      }
    };
    follow();
    return () => (clearTimeout(timer), (timer = 0), ends.abort());
  }, []);
  if (!feed) return html`<p>Connecting …</p>`;

  const { events, total, gaps, trouble, hasEnded, next } = feed;
  const outlook = hasEnded ? 'The watch has ended.' : `The watch is interrupted, and will resume${next ? ` at revision ${next}` : ''}.`;
  return html`${trouble ? html`<p class="bad" role="alert">${trouble.message} ${outlook}</p>` : html`<p class="good" role="status">Watching: ${counted(total, 'event')} so far.</p>`}
    ${gaps.length > 0 && html`<p class="bad" role="alert">Any events of the revisions ${gaps.join(', ')} are missing, because those were compacted during an interruption.</p>`}
    ${total > events.length && html`<p>Only the newest ${count(events.length)} are shown. The <a href=${link('history', prefix)}>history</a> has the others.</p>`}
    <ol class="history">${events.map(({ revision, key, preview }) => html`<li key=${revision + key}><b>${revision}</b> <code>${escaped(key)}</code>
      ${preview === null ? html`<i>deleted</i>` : html`<code class="preview">${preview}</code>`}</li>`)}</ol>`;
}

export const Watch = ({ session, place: { prefix, visit } }) => html`<section class="card"><h2>Live events</h2>
  <${PrefixPath} tab="watch" prefix=${prefix} button="Watch" />
  <${ReadablePart} session=${session} tab="watch" prefix=${prefix}>${(range) =>
    html`<${Live} key=${`${visit} ${range.key}${range.end}`} session=${session} range=${range} prefix=${prefix} />`}<//></section>`;
