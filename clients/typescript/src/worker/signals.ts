/** Stops workers on a signal, and ends the process on a second one. */

import { performance } from "../clock.js";
import { builtin, process } from "./runtime.js";

/** npm and `timeout` pass on a signal that the process has also got itself, so one within this time is the same. */
const ECHO_MS = 500;

interface Stoppable {
  stop(): void;
  releaseAll(): Promise<void>;
}

/** Whichever worker ends the process first releases the jobs of all. */
const listening = new Set<Stoppable>();

/** Returns the function that removes the listeners. */
export function stopOnSignals(signals: readonly string[], worker: Stoppable): () => void {
  if (signals.length === 0) return () => {};
  const host = process;
  const numbers = builtin("os")?.constants.signals ?? {};
  if (!host || !Array.isArray(signals) || signals.some((name) => !numbers[name])) {
    throw new TypeError('signals must be an array of signals of this runtime, such as ["SIGINT", "SIGTERM"]');
  }
  let firstAt: number | undefined;
  const listener = (name: string) => {
    firstAt ??= performance.now();
    worker.stop();
    if (performance.now() - firstAt < ECHO_MS) return;
    const released = Promise.all([...listening].map((each) => each.releaseAll()));
    void released.then(() => host.exit(128 + (numbers[name] ?? 0)));
  };
  for (const name of signals) host.on(name, listener);
  listening.add(worker);
  return () => {
    for (const name of signals) host.off(name, listener);
    listening.delete(worker);
  };
}
