/** How the end of a handler settles its message. */

import type { Settlement } from "./types.js";

const REASON_CHARS_MAX = 1024;
/** A week is the longest delay that a redelivery can have. */
const DELAY_MS_MAX = 604_800_000;

/** A handler throws this to move its message to the dead letters. The text is stored as the reason. */
export class RejectMessage extends Error {
  override name = "RejectMessage";
}

/** A handler throws this to postpone its message by `delayMs`, at most a week. That counts as no failure. */
export class RetryLater extends Error {
  override name = "RetryLater";
  readonly delayMs: number;

  constructor(delayMs: number) {
    super(`the message will be retried in ${delayMs} ms`);
    if (typeof delayMs !== "number" || Number.isNaN(delayMs)) {
      throw new TypeError(`RetryLater takes a number of milliseconds, not ${delayMs}`);
    }
    this.delayMs = Math.round(Math.min(Math.max(delayMs, 0), DELAY_MS_MAX));
  }
}

/** Returns the settlement of a lease whose handler has thrown this value. */
export function outcomeOfError(id: string, error: unknown): Settlement {
  if (error instanceof RejectMessage) return { reject: [{ id, reason: validReason(error.message) }] };
  if (error instanceof RetryLater) return { postpone: [{ id, delayMs: error.delayMs }] };
  return { nack: [{ id, error: validReason(describe(error)) }] };
}

/** Returns the settlement for a node before 0.3.0, which knows neither postponements nor the errors of nacks. */
export function forOlderNodes({ nack = [], postpone = [], ...others }: Settlement): Settlement {
  return { ...others, nack: [...nack.map(({ error: _, ...rest }) => rest), ...postpone] };
}

/** JavaScript can throw any value, and some have no text. */
function describe(error: unknown): string {
  try {
    return String(error);
  } catch {
    return "the handler threw a value that is not an Error";
  }
}

/** Makes the text acceptable to a node, because one invalid reason would fail the request for all its leases. */
function validReason(text: string): string | undefined {
  const characters = Array.from(text.slice(0, 2 * REASON_CHARS_MAX).toWellFormed());
  return characters.slice(0, REASON_CHARS_MAX).join("") || undefined;
}
