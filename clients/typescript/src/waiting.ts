/** Waits that leave no timer or listener behind, so that a program can exit as soon as its work is done. */

import { clearTimeout, DELAY_MS_MAX, performance, setImmediate, setTimeout } from "./clock.js";

const LATE_MS = 20;
const GRACE_MS = 250;
const GRACE_COUNT_MAX = 8;

const abortListeners = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Calls the listener when the signal is aborted, and returns a function that removes it.
 *
 * Thousands of calls may have one signal. Node.js warns from its eleventh listener on, and searches all for each new one.
 */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
  if (!signal) return doNothing;
  const listeners = abortListeners.get(signal) ?? new Set();
  abortListeners.set(signal, listeners);
  if (listeners.size === 0) signal.addEventListener("abort", callAbortListeners);
  listeners.add(listener);
  return () => {
    listeners.delete(listener);
    if (listeners.size === 0) signal.removeEventListener("abort", callAbortListeners);
  };
}

function callAbortListeners(this: AbortSignal): void {
  for (const listener of abortListeners.get(this) ?? []) listener();
}

function doNothing(): void {}

/** Resolves after this time, or as soon as the signal is aborted. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      forget();
      resolve();
    };
    const timer = setTimeout(end, ms);
    const forget = onAbort(signal, end);
    if (signal?.aborted) end();
  });
}

/** Resolves once the event loop has read its sockets. */
export function nextTurn(): Promise<void> {
  return new Promise((resolve) => setImmediate(() => resolve()));
}

/**
 * Calls the function at this monotonic time, and returns a function that cancels the call.
 *
 * After the event loop was blocked, timers run before sockets are read. A timeout that comes late therefore waits a
 * little longer, so that it does not give up on a response that has already arrived.
 */
export function timeoutAt(at: number, expire: () => void): () => void {
  let graceCount = 0;
  const check = () => {
    if (performance.now() < at + LATE_MS || ++graceCount > GRACE_COUNT_MAX) return expire();
    at = performance.now() + GRACE_MS;
    timer = setTimeout(check, GRACE_MS);
  };
  let timer = setTimeout(check, at - performance.now() + 1);
  return () => clearTimeout(timer);
}

/** Waits for the work, but no longer than this time. */
export async function waitAtMost(ms: number, work: Promise<unknown>): Promise<void> {
  const ended = new AbortController();
  try {
    await Promise.race([work, sleep(ms, ended.signal)]);
  } finally {
    ended.abort();
  }
}

/** Returns the value of an option, which must be a whole number in this range. */
export function inRange(name: string, value: number, least: number, most = DELAY_MS_MAX): number {
  if (Number.isInteger(value) && value >= least && value <= most) return value;
  throw new RangeError(`${name} must be a whole number from ${least} to ${most}, not ${value}`);
}
