/** Stops workers on a signal, and ends the process on a second one. */

import { performance } from "../clock.js";
import { builtin, process } from "./runtime.js";

/** npm and `timeout` pass on a signal that the process has also got itself, so one within this time is the same. */
const ECHO_MS = 500;

interface Stoppable {
  stop(): void;
  releaseAll(): Promise<void>;
}

/** The workers with their signals, and when each got its first. They share one listener, as Node.js warns of eleven. */
const listening = new Map<Stoppable, { signals: ReadonlySet<string>; firstAt?: number }>();

/** Returns the function that ends the listening. */
export function stopOnSignals(signals: readonly string[], worker: Stoppable): () => void {
  if (signals.length === 0) return () => {};
  const host = process;
  if (!host || !Array.isArray(signals) || signals.some((name) => !numberOf(name))) {
    throw new TypeError('signals must be an array of signals of this runtime, such as ["SIGINT", "SIGTERM"]');
  }
  const own = new Set<string>(signals);
  for (const name of own) if (!isAwaited(name)) host.on(name, onSignal);
  listening.set(worker, { signals: own });
  return () => {
    listening.delete(worker);
    for (const name of own) if (!isAwaited(name)) host.off(name, onSignal);
  };
}

function onSignal(name: string): void {
  const now = performance.now();
  let isSecond = false;
  for (const [worker, state] of listening) {
    if (!state.signals.has(name)) continue;
    state.firstAt ??= now;
    isSecond ||= now - state.firstAt >= ECHO_MS;
    worker.stop();
  }
  if (!isSecond) return;
  const released = Promise.all([...listening.keys()].map((each) => each.releaseAll()));
  void released.then(() => process?.exit(128 + numberOf(name)));
}

function isAwaited(name: string): boolean {
  return [...listening.values()].some(({ signals }) => signals.has(name));
}

function numberOf(name: string): number {
  return builtin("os")?.constants.signals[name] ?? 0;
}
