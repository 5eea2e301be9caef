/** Waits that leave no timer or listener behind, so that a program can exit as soon as its work is done. */

/** The longest delay of `setTimeout`. A longer one would fire at once. */
export const DELAY_MS_MAX = 2 ** 31 - 1;

/** Resolves after this time, or as soon as the signal is aborted. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, ms);
    signal?.addEventListener("abort", end);
    if (signal?.aborted) end();
  });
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
