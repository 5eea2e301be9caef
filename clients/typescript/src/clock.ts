/**
 * The real timers and the real monotonic clock, under their usual names.
 *
 * A test may replace the global ones with fakes that stand still, while requests and leases go on in real time.
 */

interface Runtime {
  setImmediate?: (callback: () => void) => unknown;
  process?: { getBuiltinModule?(name: string): object | undefined };
}

const { process } = globalThis as Runtime;
// Jest can install its fakes before this module is loaded, but leaves Node's own modules alone.
const timers = (process?.getBuiltinModule?.("node:timers") ?? globalThis) as typeof globalThis & Runtime;
const clock = ((process?.getBuiltinModule?.("node:perf_hooks") ?? globalThis) as typeof globalThis).performance;

const { setTimeout: setTimer } = timers;

/** The longest delay of a timer. A longer one would fire at once. */
export const DELAY_MS_MAX = 2 ** 31 - 1;

export const { clearTimeout, setInterval, clearInterval } = timers;
export const setImmediate = timers.setImmediate ?? setTimer;
export const performance = { now: clock.now.bind(clock) };

/** Takes any delay, such as the time left until a deadline that has passed. Node.js warns of one that is out of range. */
export function setTimeout(callback: () => void, ms: number): ReturnType<typeof setTimer> {
  return setTimer(callback, Math.min(Math.max(ms, 0), DELAY_MS_MAX));
}
