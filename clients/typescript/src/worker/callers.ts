/**
 * Finds out whether a call comes from a handler.
 *
 * The stack shows a handler that awaits the call, in any runtime and from any copy of this package. It ends at a
 * scheduler such as p-limit, a timer or a callback, so the asynchronous context is asked next. That proves less, because
 * it also reaches what a handler has started without waiting for it, and it outlives the handler.
 */

import { clearTimeout, setTimeout } from "../clock.js";
import type { Logger } from "../types.js";
import { builtin, process } from "./runtime.js";
import { queueOnStack } from "./stacks.js";

/** A handler that has caused a call, and still runs after this time, may be waiting for it. */
const AWAITED_MS = 1000;

/** One call of a handler. Timers and sockets keep it alive, so it does not refer to its job. */
export interface Caller {
  /** The worker's topic and consumer. */
  queue: string;
  /** The worker's running jobs. */
  running: { size: number };
  hasEnded: boolean;
  /** This is called if the handler ends the process with code 0. It is removed with the job, to which it refers. */
  onExit: (() => void) | undefined;
}

const Storage = builtin("async_hooks")?.AsyncLocalStorage;
const callers = Storage && new Storage<Caller>();
let isWatchingExit = false;

export function callAs<T>(caller: Caller, call: () => T): T {
  if (!isWatchingExit) process?.on("exit", reportExit);
  isWatchingExit = true;
  return callers ? callers.run(caller, call) : call();
}

/** The context alone would also blame a handler for a signal's listener that it has added, so the stack must show it. */
function reportExit(code: number): void {
  if (code === 0 && queueOnStack()) callers?.getStore()?.onExit?.();
}

/** Returns the topic and consumer of the handler for which the current function runs. */
export function queueOfHandler(): string | undefined {
  const caller = callers?.getStore();
  // Some schedulers, such as p-queue, start a task in the context of the previous one, whose job may have ended.
  return queueOnStack() ?? (caller?.running.size ? caller.queue : undefined);
}

/**
 * Waits for a worker's end, unless the caller is a handler, for which that end would wait in turn.
 *
 * The context can't tell whether its handler awaits this call. To resolve early would let a program close its database
 * under running jobs, so such a call only gets a warning.
 */
export async function unlessInHandler(ended: Promise<void>, logger: Logger): Promise<void> {
  if (queueOnStack()) return;
  const caller = callers?.getStore();
  const timer = setTimeout(() => {
    if (!caller || caller.hasEnded) return;
    logger.warn(`A handler of ${caller.queue} has called stop(), which waits for it. Don't await stop() there.`);
  }, AWAITED_MS);
  await ended;
  clearTimeout(timer);
}
