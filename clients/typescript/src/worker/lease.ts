/** One lease. Its state is in memory that is shared with the guard's thread, so only one of the two settles it. */

import { performance } from "../clock.js";
import type { Delivery } from "../types.js";
import type { Forwarded } from "./types.js";

/**
 * `waiting` has a handler or an earlier job of its key, and `ahead` has neither. `succeeded` has an ack that the
 * cluster may not know yet. `ended` has another such outcome, or a result, which the guard's ack would lose.
 * `exited` has a handler that is ending the process, and waits for the guard to reject it.
 */
export const STATE = {
  waiting: 0,
  ahead: 1,
  running: 2,
  ended: 3,
  succeeded: 4,
  exited: 5,
  done: 6,
  released: 7,
  timedOut: 8,
  acked: 9,
} as const;

/** The leases of one pull. Each array has an entry for each of them, and times are those of `performance.now`. */
export interface LeaseTable {
  ids: string[];
  /** Only the guard sets the states after `done`, and then it sends the outcome itself. */
  states: Int32Array;
  /** The time until which the lease is known to last. */
  until: Float64Array;
  startedAt: Float64Array;
}

export function sharedMemory(bytes: number): ArrayBufferLike {
  return new (globalThis.SharedArrayBuffer ?? ArrayBuffer)(bytes);
}

export function newTable(ids: string[], until: number): LeaseTable {
  const count = ids.length;
  const memory = sharedMemory(20 * count);
  return {
    ids,
    until: new Float64Array(memory, 0, count).fill(until),
    startedAt: new Float64Array(memory, 8 * count, count),
    states: new Int32Array(memory, 16 * count, count),
  };
}

/** Returns a key that the delivery shares with those that must not be handled at the same time, if it has one. */
export function orderingKey({ ordering, partitionID, partitionKey }: Delivery): string | undefined {
  if (ordering === "partition") return `partition ${partitionID}`;
  return ordering && partitionKey !== null ? `key ${partitionKey}` : undefined;
}

export class Lease {
  readonly id: string;
  /** Whether the handler's outcome no longer counts. */
  isAborted = false;
  /** Whether the job was cancelled. It then ends, unless a handler that can't know of that succeeds. */
  isCancelled = false;
  /** Whether the handler has read `job.signal`. One that never does so does all its work. */
  isWatched = false;
  /** The leases, including this one, whose signals are aborted only once each of them has a reason for that. */
  signalledWith: readonly Lease[] | undefined;
  /** The target and the JSON of the messages that are published with the acknowledgement. */
  forwarded: Forwarded | undefined;
  readonly #table: LeaseTable;
  readonly #index: number;
  /** This is made when it is first needed, because a signal costs more than the rest of a quick job. */
  #controller: AbortController | undefined;
  #reason: Error | undefined;

  constructor(table: LeaseTable, index: number) {
    this.id = table.ids[index] as string;
    this.#table = table;
    this.#index = index;
  }

  get until(): number {
    return this.#table.until[this.#index] as number;
  }

  set until(time: number) {
    this.#table.until[this.#index] = Math.max(time, this.until);
  }

  /** Whether the worker has neither given the lease an outcome nor lost it. */
  get isOpen(): boolean {
    return Atomics.load(this.#table.states, this.#index) < STATE.ended;
  }

  /** Whether the signal is aborted. */
  get isSignalled(): boolean {
    return this.#controller?.signal.aborted ?? false;
  }

  /** Whether the handler may have ended early for its signal. */
  get hasSeenSignal(): boolean {
    return this.isSignalled && this.isWatched;
  }

  get isAckedByGuard(): boolean {
    return Atomics.load(this.#table.states, this.#index) === STATE.acked;
  }

  get signal(): AbortSignal {
    this.#controller ??= new AbortController();
    return this.#controller.signal;
  }

  abort(reason: Error): void {
    this.isAborted = true;
    this.#signal(reason);
  }

  cancel(reason: Error): void {
    this.isCancelled = true;
    this.#signal(reason);
  }

  #signal(reason: Error): void {
    this.#reason ??= reason;
    const leases = this.signalledWith ?? [this];
    if (leases.some((lease) => !lease.#reason)) return;
    for (const lease of leases) {
      lease.#controller ??= new AbortController();
      lease.#controller.abort(lease.#reason);
    }
  }

  /** Changes the state of an open lease, and returns whether it was open. */
  become(state: "waiting" | "ahead" | "running" | "ended" | "succeeded" | "exited"): boolean {
    const { states, startedAt } = this.#table;
    if (state === "running") startedAt[this.#index] = performance.now();
    const from = Atomics.load(states, this.#index);
    return from < STATE.ended && Atomics.compareExchange(states, this.#index, from, STATE[state]) === from;
  }

  /** Blocks this thread while the lease is `exited`, but no longer than until that time. */
  blockUntilRejected(deadline: number): void {
    Atomics.wait(this.#table.states, this.#index, STATE.exited, deadline - performance.now());
  }

  /** Tells the guard that the handler has ended, although the lease stays open. */
  endTimeLimit(): void {
    this.#table.startedAt[this.#index] = Number.POSITIVE_INFINITY;
  }

  /** Tells the guard that the lease needs no more care. */
  forget(): void {
    Atomics.store(this.#table.states, this.#index, STATE.done);
  }
}
