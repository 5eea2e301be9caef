// Formats numbers, sizes and times.

const WHOLE = new Intl.NumberFormat("en");
const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 });
const UNITS = [
  ["d", 86400],
  ["h", 3600],
  ["min", 60],
  ["s", 1],
];

export const exact = (value) => WHOLE.format(value);
export const number = (value) => (value < 1e6 ? WHOLE : SHORT).format(value);
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

export function rate(value) {
  if (value > 0 && value < 0.1) return "<0.1";
  return value > 0 && value < 10 ? value.toFixed(1) : number(Math.round(value));
}

export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; value >= 1024 && unit < units.length - 1; unit += 1) value /= 1024;
  return `${unit && value < 10 ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
}

// Writes at most `unitCount` units, and leaves out those that are zero: "14 d", "2 min 5 s".
export function duration(ms, unitCount = 2) {
  if (ms === null || ms === undefined) return "–";
  if (ms < 1000) return `${Math.round(ms)} ms`;
  let seconds = Math.round(ms / 1000);
  const first = UNITS.findIndex(([, size]) => seconds >= size);
  const parts = UNITS.slice(first, first + unitCount).map(([name, size]) => {
    const whole = Math.floor(seconds / size);
    seconds %= size;
    return whole ? `${whole} ${name}` : "";
  });
  return parts.join(" ").trim();
}

export const limitText = ({ messages, perMs, burst }) => `${number(messages)} in ${duration(perMs)}${burst ? `, ${number(burst)} at once` : ""}`;

export function ago(time) {
  const ms = Date.now() - Date.parse(time);
  return ms < 5000 ? "just now" : `${duration(ms, 1)} ago`;
}

export function fromNow(time) {
  const ms = Date.parse(time) - Date.now();
  return ms < 1000 ? "now" : `in ${duration(ms)}`;
}

export const micros = (us) => (us === undefined ? "–" : `${(us / 1000).toFixed(1)} ms`);
export const clock = (time) => new Date(time).toLocaleTimeString("en-GB");
export const dateTime = (time) => new Date(time).toLocaleString("sv-SE"); // This locale writes 2026-01-31 12:00:00.
