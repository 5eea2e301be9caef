/** How the end of a handler settles its message. */

import type { Settlement } from "./types.js";

const REASON_CHARS_MAX = 1024;
/** A week is the longest delay that a redelivery can have. */
const DELAY_MS_MAX = 604_800_000;

/** A handler throws this to move its message to the dead letters. The text is stored as the reason. */
export class RejectMessage extends Error {
  override name = "RejectMessage";
}

/** A handler throws this to fail, and to choose when its message is redelivered. A `cause` is stored as the error. */
export class RetryLater extends Error {
  override name = "RetryLater";
  readonly delayMs: number;

  constructor(delayMs: number, options?: ErrorOptions) {
    super(`the message will be retried in ${delayMs} ms`, options);
    this.delayMs = validDelay(delayMs);
  }
}

/** A handler throws this to have its message redelivered later, without counting as a failure. */
export class Postpone extends Error {
  override name = "Postpone";
  readonly delayMs: number;

  constructor(delayMs: number) {
    super(`the message is postponed by ${delayMs} ms`);
    this.delayMs = validDelay(delayMs);
  }
}

/** Whether the handler has chosen this outcome, so that it needs no line in the log. */
export function isDeliberate(error: unknown): boolean {
  return error instanceof RejectMessage || error instanceof RetryLater || error instanceof Postpone;
}

/** Returns the settlement of a lease whose handler has thrown this value. */
export function outcomeOfError(id: string, error: unknown): Settlement {
  if (error instanceof RejectMessage) return { reject: [{ id, reason: validReason(error.message) }] };
  if (error instanceof Postpone) return { postpone: [{ id, delayMs: error.delayMs }] };
  if (error instanceof RetryLater) {
    return { nack: [{ id, delayMs: error.delayMs, error: validReason(describe(error.cause ?? error)) }] };
  }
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

function validDelay(delayMs: number): number {
  if (typeof delayMs === "number" && !Number.isNaN(delayMs)) {
    return Math.round(Math.min(Math.max(delayMs, 0), DELAY_MS_MAX));
  }
  throw new TypeError(`a delay must be a number of milliseconds, not ${delayMs}`);
}
