/** Finds out where a handler has failed, and where it is, although a handler that waits has no stack. */

import { performance } from "../clock.js";
import { byteLength } from "../json.js";
import { builtin } from "./runtime.js";

const PENDING_MAX = 200;
const PLACES_MAX = 4;
/** A node keeps the end of a longer traceback, and a stack of JavaScript has its innermost frame at the start. */
const TRACEBACK_BYTES_MAX = 1000;
const FRAME_CHARS_MAX = 300;
/** A minifier keeps this name, because it is data. */
const CALLER = "falconq-cluster handler";
const QUEUE_OF_CALLER = new RegExp(`${CALLER} ([\\w.-]+/[\\w.-]+)`);

/** Returns a function that calls the handler so that `queueOnStack` can tell. `queue` is its topic and consumer. */
export function namedCaller<Job>(queue: string, handler: (job: Job) => unknown): (job: Job) => Promise<unknown> {
  const name = `${CALLER} ${queue}`;
  return { [name]: async (job: Job) => await handler(job) }[name] as (job: Job) => Promise<unknown>;
}

/** Returns the queue of the handler that has called the current function, directly or through functions that it awaits. */
export function queueOnStack(): string | undefined {
  const errors = Error as { stackTraceLimit?: number };
  const limit = errors.stackTraceLimit;
  Reflect.set(errors, "stackTraceLimit", 100);
  const { stack } = new Error();
  Reflect.set(errors, "stackTraceLimit", limit);
  return QUEUE_OF_CALLER.exec(String(stack))?.[1];
}

/** Returns the innermost frames of an error's stack, or of its cause's, without those of the worker and of Node.js. */
export function tracebackOf(error: unknown): string | undefined {
  try {
    const { stack, cause } = error as Error;
    const [own, earlier] = [framesOf(stack), framesOf((cause as Error | undefined)?.stack)];
    const lines =
      earlier.length > 0 && own.length > 0 ? [...earlier, "which led to an error", ...own] : [...earlier, ...own];
    let bytes = 0;
    const fitting = lines.filter((line) => {
      bytes += byteLength(line) + 1;
      return bytes <= TRACEBACK_BYTES_MAX;
    });
    return fitting.join("\n") || undefined;
  } catch {
    return undefined; // JavaScript can throw any value.
  }
}

function framesOf(stack: unknown): string[] {
  const frames = typeof stack === "string" ? (stack.match(/^ +at .*/gm) ?? []) : [];
  const end = frames.findIndex((frame) => frame.includes(CALLER));
  return frames
    .slice(0, end < 0 ? undefined : end)
    .filter((frame) => !/[( ]node:internal/.test(frame))
    .map((frame) => frame.trim().slice(0, FRAME_CHARS_MAX).toWellFormed());
}

/** The budget of the recording is counted in promises. Capturing a stack costs as much as following this many. */
const STACK_COST = 30;
/** This is about a thirtieth of the time that passes, and at most some milliseconds at once. */
const BUDGET_PER_MS = 30;
const BUDGET_MAX = 300 * STACK_COST;

const owners = new WeakMap<object, Awaits>();
let current: Awaits | undefined;
let openCount = 0;
let stopHooks: (() => void) | undefined;
let budget = BUDGET_MAX;
let budgetAt = 0;

function refilledBudget(): number {
  const now = performance.now();
  budget = Math.min(budget + (now - budgetAt) * BUDGET_PER_MS, BUDGET_MAX);
  budgetAt = now;
  return budget;
}

function stopRecording(): void {
  stopHooks?.();
  stopHooks = current = undefined;
}

const HOOKS = {
  init(promise: object, parent: object | undefined) {
    if (--budget < 0 && refilledBudget() < BUDGET_MAX / 10) stopRecording();
    if (!current?.pending) return;
    owners.set(promise, current);
    // Each `await` and `then` makes a promise that has a parent.
    if (!parent || current.pending.size >= PENDING_MAX) return;
    budget -= STACK_COST;
    const place = { awaited: parent };
    (Error as { captureStackTrace?(target: object, above: unknown): void }).captureStackTrace?.(place, HOOKS.init);
    current.pending.set(promise, place);
  },
  before(promise: object) {
    current = owners.get(promise);
    current?.pending?.delete(promise);
  },
  after() {
    current = undefined;
  },
};

/**
 * Records where one handler awaits. This slows down all promises, so only a time limit turns it on, and it turns itself
 * off when its budget is used up. The handlers that run at that moment keep only the places at which they then wait.
 */
export class Awaits {
  /** For each `await` that has not ended, its stack. This is undefined once the recording is closed. */
  pending: Map<object, { awaited: object; stack?: string }> | undefined = new Map();

  static ifAffordable(): Awaits | undefined {
    if (!stopHooks && refilledBudget() < BUDGET_MAX / 2) return undefined;
    try {
      stopHooks ??= builtin("v8")?.promiseHooks.createHook(HOOKS);
    } catch {
      // Some runtimes have the module without the hooks. The error of a time limit then names no place.
    }
    openCount++;
    return new Awaits();
  }

  /** Calls the function, and follows the promises that it makes. */
  follow<T>(start: () => T): T {
    const outer = current;
    current = this;
    try {
      return start();
    } finally {
      current = outer;
    }
  }

  /** Returns the places in the program at which the handler waits. */
  places(): string[] {
    const waiting = [...(this.pending?.values() ?? [])].filter(({ awaited }) => isPending(awaited));
    const frames = waiting.map(({ stack }) =>
      String(stack)
        .split("\n")
        .map((line) => line.trim())
        .find((line) => /^at .*:\d+/.test(line) && !/[( ]node:/.test(line)),
    );
    const own = [...new Set(frames)].filter((line) => line !== undefined && !line.includes(CALLER));
    return own.slice(0, PLACES_MAX) as string[];
  }

  close(): void {
    if (this.pending && --openCount === 0) stopRecording();
    this.pending = undefined;
  }
}

/** Calls a function of the worker for a handler. What it awaits is no place at which the handler waits. */
export function unfollowed(call: () => void): void {
  const outer = current;
  current = undefined;
  try {
    call();
  } finally {
    current = outer;
  }
}

/** An `await` may have ended while the recording was off. */
function isPending(promise: object): boolean {
  return /^[^{]*{\s*<pending>/.test(builtin("util")?.inspect(promise, { depth: 0, customInspect: false }) ?? "");
}
