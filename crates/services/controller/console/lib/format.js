// Numbers, sizes and times for people.

/** Stands for a value that is not known. */
export const UNKNOWN = "–";

const integers = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const rounded = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

/** @param {number} value */
export const integer = (value) => integers.format(value);

/** @param {number} value */
export const decimal = (value) => rounded.format(value);

/** @param {number} ratio */
export const percent = (ratio) => `${Math.floor(ratio * 10_000 + 1e-6) / 100}%`;

/**
 * @param {number} number
 * @param {string} one
 */
export const count = (number, one, many = `${one}s`) => `${integer(number)} ${number === 1 ? one : many}`;

/** @param {number | null | undefined} size */
export function bytes(size) {
  if (size === null || size === undefined) return UNKNOWN;
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(size, 1)) / 10), units.length - 1);
  const scaled = size / 1024 ** power;
  return `${scaled < 100 ? decimal(scaled) : integer(scaled)} ${units[power]}`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds === 0) return "0";
  if (seconds < 1e-3) return `${decimal(seconds * 1e6)} µs`;
  if (seconds < 1) return `${decimal(seconds * 1e3)} ms`;
  if (seconds < 60) return `${decimal(seconds)} s`;
  if (seconds < 3600) return `${Math.round(seconds / 60)} min`;
  return seconds < 2 * 86_400
    ? `${decimal(Math.round(seconds / 360) / 10)} h`
    : count(Math.round(seconds / 86_400), "day");
}

/**
 * Such as "5 min ago" or "in 7 days".
 * @param {string} time
 */
export function relative(time) {
  const seconds = Math.round((Date.now() - Date.parse(time)) / 1000);
  if (Math.abs(seconds) < 5) return "just now";
  return seconds > 0 ? `${duration(seconds)} ago` : `in ${duration(-seconds)}`;
}

/**
 * Such as "2026-11-21 10:30:00", in the browser's time zone.
 * @param {string | number} time
 */
export function dateTime(time) {
  const date = new Date(time);
  return new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 19).replace("T", " ");
}

/** @param {string | number} time */
export const clock = (time) => dateTime(time).slice(11);

export const timeZone = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** @param {string} text */
export const capitalized = (text) => text.replace(/^[a-z](?=[a-z]*(?:[ ,.]|$))/, (first) => first.toUpperCase());

/**
 * Exact up to 8 PiB of WAL, which is enough for drawing.
 * @param {string} lsn
 */
export function lsnToNumber(lsn) {
  const [high = "0", low = "0"] = lsn.split("/");
  return Number.parseInt(high, 16) * 2 ** 32 + Number.parseInt(low, 16);
}
