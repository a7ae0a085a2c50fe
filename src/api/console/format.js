// Numbers and times as text.

/** @type {(id?: string) => string} */
export const hex = (id) => BigInt(id ?? 0).toString(16);

/** @type {(number?: number | string | bigint) => string} */
export const count = (number) => (typeof number === 'bigint' ? number : Number(number ?? 0)).toLocaleString('en');

/** @type {(number: number, noun: string) => string} */
export const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? '' : 's'}`;

/** @param {number | string} [bytes] */
export function size(bytes) {
  const units = ['B', 'kB', 'MB', 'GB', 'TB'];
  let [amount, unit] = [Number(bytes ?? 0), 0];
  for (; amount >= 999.5 && unit < units.length - 1; unit++) amount /= 1000;
  return `${amount.toFixed(unit && amount < 9.95 ? 1 : 0)} ${units[unit]}`;
}

/** @type {(ms: number) => string} */
export const timeOfDay = (ms) => new Date(ms).toLocaleTimeString('en-GB');

/** @type {(ms: number) => string} In the form that the tools print and accept. */
export const timestamp = (ms) => new Date(ms).toISOString();
