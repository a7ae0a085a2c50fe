// Keys and values are strings of bytes, with one character for each byte, as `atob` returns them.
//
// They are shown and typed in one notation, in which `\xNN` is a byte and `\\` a backslash. So whatever the page
// shows of a key can be typed again.

const utf8 = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** Characters that are invisible, or reorder the text around them. */
const HIDDEN = /[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\ufeff]/gu;

/** @type {(bytes: string) => Uint8Array<ArrayBuffer>} */
export const toArray = (bytes) => Uint8Array.from(bytes, (byte) => byte.charCodeAt(0));

/** @type {(array: Uint8Array) => string} */
export const fromArray = (array) => Array.from(array, (byte) => String.fromCharCode(byte)).join('');

/** @type {(text: string) => string} */
export const fromText = (text) => fromArray(new TextEncoder().encode(text));

/** @type {(byte: string) => string} */
export const digits = (byte) => byte.charCodeAt(0).toString(16).padStart(2, '0');

/** @type {(bytes: string) => string} */
const escapeAll = (bytes) => Array.from(bytes, (byte) => `\\x${digits(byte)}`).join('');

/** @type {(bytes: string) => ?string} Null unless the bytes are UTF-8. */
function decode(bytes) {
  try {
    return utf8.decode(toArray(bytes));
  } catch {
    return null;
  }
}

/** @type {(bytes: string) => ?string} Null if the bytes are binary. */
export function toText(bytes) {
  const text = decode(bytes);
  return text === null || /(?![\t\n\r])\p{Cc}/u.test(text) ? null : text;
}

/** @type {(name: string) => string} Makes the hidden characters of a name visible. */
export const visible = (name) => name.replace(HIDDEN, (character) => escapeAll(fromText(character)));

/** @type {(bytes: string) => string} */
export function escaped(bytes) {
  const doubled = bytes.replaceAll('\\', '\\\\').replace(/ $/, escapeAll);
  const text = decode(doubled);
  if (text !== null) return visible(text);

  return doubled.replace(/[\x80-\xff]+|[^ -~]/g, (run) => visible(decode(run) ?? escapeAll(run)));
}

/** @type {(bytes: string) => string} Like `escaped`, but keeps the line breaks. */
export const escapedLines = (bytes) => bytes.split('\n').map(escaped).join('\n');

/** @type {(text: string) => string} The reverse of `escaped`. */
export const unescaped = (text) =>
  fromText(text).replace(/\\(\\|x[0-9a-f]{2})?/gi, (_, escape) => {
    if (!escape) throw new Error('Write a backslash as \\\\, and any other byte as in \\xff.');
    return escape === '\\' ? escape : String.fromCharCode(parseInt(escape.slice(1), 16));
  });

/** @type {(bytes: string, length: number) => string} The start of a value, with a mark if there is more. */
export function preview(bytes, length) {
  if (bytes.length <= length) return escaped(bytes);

  // The cut must not split a character.
  return `${escaped(bytes.slice(0, length).replace(/[\xc2-\xf4][\x80-\xbf]{0,3}$| +$/, ''))} …`;
}

/** @type {(json: string) => string} Keeps each token as it is, because a number may be longer than JavaScript's. */
function indented(json) {
  let depth = 0;
  const newLine = () => `\n${'  '.repeat(depth)}`;

  return json.replace(/("[^"\\]*(?:\\.[^"\\]*)*")|([{[])\s*([}\]])?|([}\]])|([,:])|\s+/g, (_, text, open, empty, close, mark) => {
    if (text) return text;
    if (open && empty) return open + empty;
    if (open || close) depth += open ? 1 : -1;
    if (open) return open + newLine();
    if (close) return newLine() + close;
    return mark === ',' ? mark + newLine() : mark ? `${mark} ` : '';
  });
}

/** @type {(text: string) => boolean} */
function isJson(text) {
  try {
    return /^\s*[[{]/.test(text) && Boolean(JSON.parse(text));
  } catch {
    return false;
  }
}

/** @type {(bytes: string) => string[]} A value for reading: indented JSON, text, or rows of hexadecimal digits. */
export function readableLines(bytes) {
  const text = toText(bytes);
  if (text !== null) {
    const lines = (isJson(text) ? indented(text) : text).split('\n');
    return lines.map((line) => line.split('\t').map(visible).join('\t'));
  }

  const rows = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = bytes.slice(at, at + 16);
    rows.push(`${at.toString(16).padStart(6, '0')}  ${Array.from(row, digits).join(' ').padEnd(48)} ${row.replace(/[^ -~]/g, '.')}`);
  }
  return rows;
}
