/** Reads durations with units, as nodes and the Python client do. */

/** Milliseconds, or a text with a unit, such as "500ms", "30s", "2m", "1h30m" or "7d". */
export type Duration = number | string;

/** The same options, in which those that end with `Ms` take a `Duration`. */
export type WithUnits<T> = { [Name in keyof T]: Name extends `${string}Ms` ? T[Name] | string : T[Name] };

const UNITS: [string, number][] = [
  ["ms", 1],
  ["s sec secs second seconds", 1000],
  ["m min mins minute minutes", 60_000],
  ["h hr hrs hour hours", 3_600_000],
  ["d day days", 86_400_000],
  ["w week weeks", 604_800_000],
];
const MS_PER_UNIT = new Map(UNITS.flatMap(([names, ms]) => names.split(" ").map((name) => [name, ms] as const)));
/** A longer text is refused unread, because the pattern takes far more than linear time. */
const CHARS_MAX = 80;
const PART = /(\d+(?:\.\d*)?|\.\d+)\s*([a-z]+)\s*/g;

export function milliseconds(duration: Duration): number {
  // A fraction is rounded up, so that a short duration does not become 0.
  if (typeof duration !== "string") return typeof duration === "number" ? Math.ceil(duration) : duration;
  const text = duration.trim().length > CHARS_MAX ? "" : duration.trim().toLowerCase();
  let sum = 0;
  for (const [, count, unit = ""] of text.matchAll(PART)) sum += Number(count) * (MS_PER_UNIT.get(unit) ?? Number.NaN);
  // Elsewhere `1M` is a month, so it is not taken for a minute.
  if (text && !text.replace(PART, "") && !Number.isNaN(sum) && !/M(?![A-Za-z])/.test(duration)) return Math.round(sum);
  const shown = duration.length > CHARS_MAX ? `${duration.slice(0, CHARS_MAX)}…` : duration;
  throw new TypeError(`"${shown}" is not a duration; give milliseconds as a number, or a unit as in "30s" or "2m"`);
}

/** Reads `Retry-After`, which is a number of seconds or a date in GMT. It returns nothing for any other text. */
export function readRetryAfter(header: string): number | undefined {
  if (/^\s*\d+(\.\d+)?\s*$/.test(header)) return Math.round(Number(header) * 1000);
  const ms = /\d\d:\d\d:\d\d/.test(header)
    ? Date.parse(/GMT|UTC|[+-]\d{4}/.test(header) ? header : `${header} GMT`)
    : Number.NaN;
  return Number.isNaN(ms) ? undefined : Math.max(ms - Date.now(), 0);
}

/**
 * Converts the options that end with `Ms` to whole milliseconds, or returns the same object if they are that already.
 * A delay that has just passed, such as a deadline minus now, becomes 0.
 */
export function inMilliseconds<T>(options: T): T {
  let converted = options;
  for (const name in options) {
    const value = options[name];
    if (!name.endsWith("Ms") || !(typeof value === "string" || Number.isFinite(value))) continue;
    const ms = Math.max(milliseconds(value as Duration), name === "delayMs" ? 0 : Number.NEGATIVE_INFINITY);
    if (ms !== value) converted = { ...converted, [name]: ms };
  }
  return converted;
}

/** Converts the durations in settings, at any depth, to whole milliseconds. A node judges any other text. */
export function settingsInMilliseconds(value: unknown, isDuration = false): unknown {
  if ((typeof value === "string" || typeof value === "number") && isDuration) {
    try {
      return milliseconds(value);
    } catch {
      return value;
    }
  }
  if (typeof value !== "object" || value === null || Object.getPrototypeOf(value) !== Object.prototype) return value;
  const converted = (name: string, each: unknown) => settingsInMilliseconds(each, isDuration || /^ms$|Ms$/.test(name));
  return Object.fromEntries(Object.entries(value).map(([name, each]) => [name, converted(name, each)]));
}
