/**
 * The leases that a worker holds, and the requests that extend and settle them.
 *
 * Outcomes share requests, and are retried until the cluster responds, so that an outage causes no needless redelivery.
 * Extensions have requests of their own, so that neither can hold up the other.
 */

import { FalconQError, isTransient } from "./errors.js";
import { forOlderNodes } from "./outcomes.js";
import type { CallOptions, Logger, Settled, Settlement } from "./types.js";
import { sleep, waitAtMost } from "./waiting.js";

/** The number of leases that one request can take or settle. */
export const LEASES_MAX = 400;
/** The wait after a call that failed for a transient reason. */
export const PAUSE_MS = 1000;
/** This keeps a request with many long reasons below the 1 MiB that nodes and nginx accept by default. */
const REQUEST_CHARS_MAX = 250_000;
/** A lease survives one failed extension, even if that request runs into its timeout. */
const EXTENSIONS_PER_LEASE = 4;

export interface LeaseSource {
  /** The topic and the consumer, for the log. */
  name: string;
  timeoutMs: number;
  settle(settlement: Settlement, options: CallOptions): Promise<Settled>;
}

interface Held {
  /** The monotonic time until which the lease is known to last. */
  until: number;
  /** This is aborted when the work on the message should end. */
  controller: AbortController;
}

export class Leases {
  readonly #source: LeaseSource;
  readonly #leaseMs: number;
  readonly #logger: Logger;
  /** The leases that have no outcome yet and are not known to be lost, by their ids. */
  readonly #held = new Map<string, Held>();
  /** The outcomes that the cluster does not know yet, oldest first. Each is that of one lease. */
  readonly #outcomes: Settlement[] = [];
  readonly #closed = new AbortController();
  readonly #extending: Promise<void>;
  #settling: Promise<void> | undefined;

  constructor(source: LeaseSource, leaseMs: number, logger: Logger) {
    this.#source = source;
    this.#leaseMs = leaseMs;
    this.#logger = logger;
    this.#extending = this.#extendUntilClosed();
  }

  /** Extends the lease until `finish` is called for it. The signal is aborted if the lease is lost. */
  hold(id: string): AbortSignal {
    const controller = new AbortController();
    this.#held.set(id, { until: performance.now() + this.#leaseMs, controller });
    return controller.signal;
  }

  /** After an outage, another worker may have the message although no response has said so yet. */
  isCertain(id: string): boolean {
    return performance.now() < (this.#held.get(id)?.until ?? 0);
  }

  /** Records an outcome. It is ignored if the lease is lost or already has one. */
  finish(id: string, outcome: Settlement): void {
    if (!this.#held.delete(id)) return;
    this.#outcomes.push(outcome);
    this.#settling ??= this.#settleAll();
  }

  /** Aborts the signals of all leases, which are still extended. */
  abortAll(reason: Error): void {
    for (const { controller } of this.#held.values()) controller.abort(reason);
  }

  /** Waits for the outcomes to be sent, and leaves all other leases to expire. */
  async close(): Promise<void> {
    const abandonedCount = this.#held.size;
    this.#held.clear();
    await waitAtMost(this.#source.timeoutMs, Promise.resolve(this.#settling));
    const count = abandonedCount + this.#outcomes.length;
    this.#closed.abort();
    await Promise.all([this.#extending, this.#settling]);
    if (count > 0) this.#warn(count, "were not settled, and return when their leases expire");
  }

  async #extendUntilClosed(): Promise<void> {
    const { signal } = this.#closed;
    const intervalMs = Math.ceil(this.#leaseMs / EXTENSIONS_PER_LEASE);
    const timeoutMs = Math.min(Math.max(intervalMs, PAUSE_MS), this.#source.timeoutMs);
    while (!signal.aborted) {
      const ids = [...this.#held.keys()];
      const nextAt = performance.now() + intervalMs;
      while (ids.length > 0) await this.#extend(ids.splice(0, LEASES_MAX), { timeoutMs, signal });
      await sleep(Math.max(nextAt - performance.now(), 0), signal);
    }
  }

  async #extend(ids: string[], options: CallOptions): Promise<void> {
    const leaseMs = this.#leaseMs;
    const until = performance.now() + leaseMs;
    try {
      const { failed } = await this.#source.settle({ extend: ids.map((id) => ({ id, leaseMs })) }, options);
      const lost = failed.filter(({ id }) => this.#held.has(id));
      for (const { id, code, detail } of lost) {
        const held = this.#held.get(id);
        this.#held.delete(id);
        held?.controller.abort(new FalconQError(code, detail));
      }
      for (const id of ids) {
        const held = this.#held.get(id);
        if (held) held.until = until;
      }
      if (lost[0]) this.#warn(lost.length, "lost their leases while they were processed", lost[0].detail);
    } catch (error) {
      if (!this.#closed.signal.aborted) this.#warn(ids.length, "could not have their leases extended", error);
    }
  }

  async #settleAll(): Promise<void> {
    const { signal } = this.#closed;
    await sleep(0); // Handlers that end together share a request.
    while (this.#outcomes.length > 0 && !signal.aborted) {
      const { settlement, count } = nextRequest(this.#outcomes);
      try {
        const { failed } = await this.#settle(settlement, { signal });
        if (failed[0]) this.#warn(failed.length, "may be redelivered", failed[0].detail);
      } catch (error) {
        if (signal.aborted) break;
        if (isTransient(error)) {
          this.#warn(count, "will be settled later", error);
          await sleep(PAUSE_MS, signal);
          continue;
        }
        this.#warn(count, "could not be settled, and will be redelivered", error);
      }
      this.#outcomes.splice(0, count);
    }
    this.#settling = undefined;
  }

  /** Nothing is remembered about a node's release, because an upgrade or a failover can change it at any time. */
  async #settle(settlement: Settlement, options: CallOptions): Promise<Settled> {
    try {
      return await this.#source.settle(settlement, options);
    } catch (error) {
      if (!(error instanceof FalconQError && error.code === "unknown_field")) throw error;
      return await this.#source.settle(forOlderNodes(settlement), options);
    }
  }

  /** Logs one line for many leases, because an election can fail thousands at once. */
  #warn(count: number, what: string, reason?: unknown): void {
    this.#logger.warn(`Messages of ${this.#source.name} ${what} (${count})${reason ? `: ${reason}` : "."}`);
  }
}

/** Merges as many of the first outcomes as fit into one request. */
function nextRequest(outcomes: readonly Settlement[]): { settlement: Settlement; count: number } {
  const groups: Record<string, unknown[]> = {};
  let count = 0;
  let chars = 0;
  for (const outcome of outcomes.slice(0, LEASES_MAX)) {
    chars += JSON.stringify(outcome).length;
    if (chars > REQUEST_CHARS_MAX) break;
    for (const [name, entries] of Object.entries(outcome)) groups[name] = [...(groups[name] ?? []), ...entries];
    count++;
  }
  return { settlement: groups, count };
}
