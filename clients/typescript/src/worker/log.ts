/** A worker's default logger, and the guard around a program's own. */

import type { Logger } from "../types.js";
import { builtin } from "./runtime.js";

/** Control characters, line separators and overrides of the writing direction. */
const CONTROL = /[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu;

/** The standard output belongs to the program. */
export const STANDARD_ERROR: Logger = {
  info: (text) => console.error(printable(text)),
  warn: (text) => console.warn(printable(text)),
  error: (text, ...causes) => console.error([printable(text), ...causes.flatMap(linesOf)].join("\n  ")),
};

/** A logger can fail, as on an error that it can't print. That must not keep a job from being settled. */
export function neverThrowing(logger: Logger): Required<Logger> {
  const guarded =
    (level: keyof Logger) =>
    (text: string, ...cause: unknown[]) => {
      try {
        (logger[level] as (...values: unknown[]) => void)?.(text, ...cause);
      } catch {
        console.error(printable(text));
      }
    };
  return { info: guarded("info"), warn: guarded("warn"), error: guarded("error") };
}

/** An error may quote a job's text, which must neither control the terminal nor pose as a line of the log. */
function printable(text: string): string {
  return text.replace(CONTROL, (found) => `\\u${found.charCodeAt(0).toString(16).padStart(4, "0")}`);
}

function linesOf(cause: unknown): string[] {
  const text = builtin("util")?.inspect(cause, {}) ?? String((cause as Error | undefined)?.stack ?? cause);
  return text.split("\n").map(printable);
}
