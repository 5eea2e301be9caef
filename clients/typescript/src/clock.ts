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

export const { setTimeout, clearTimeout, setInterval, clearInterval } = timers;
export const setImmediate = timers.setImmediate ?? setTimeout;
export const performance = { now: clock.now.bind(clock) };
