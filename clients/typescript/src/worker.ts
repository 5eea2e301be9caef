/**
 * The worker: it pulls messages, runs a handler for each, and settles them.
 *
 * - It leases only as many messages as it can process now, which leaves the rest to other workers.
 * - It handles the messages of an ordered key one after the other, and releases the rest if one fails.
 * - When it stops, it lets handlers finish and releases the other messages, so that none waits for its lease to expire.
 * - It logs and retries transient errors. A refusal, such as a revoked token, ends it.
 */

import { isTransient } from "./errors.js";
import { LEASES_MAX, type LeaseSource, Leases, PAUSE_MS } from "./leases.js";
import { isDeliberate, outcomeOfError } from "./outcomes.js";
import type { Delivery, Logger, PullOptions } from "./types.js";
import { inRange, sleep, waitAtMost } from "./waiting.js";

export interface Job<T = unknown> extends Delivery<T> {
  /** This is aborted when the lease is lost, or when a stopping worker has waited for `stopTimeoutMs`. */
  signal: AbortSignal;
}

/** The message is acknowledged when the handler returns, or when the promise that it returns is fulfilled. */
export type Handler<T = unknown> = (job: Job<T>) => unknown;

export interface WorkerOptions {
  /** How many handlers run at a time. The default is 10. */
  concurrency?: number;
  /** How long the messages of a dead worker wait. The default is 30,000, whatever the topic's `leaseMs`. */
  leaseMs?: number;
  /** How long a pull waits for messages. The default is only 1,000, because a stopping worker waits for its pull. */
  waitMs?: number;
  /** How long a stopping worker waits for handlers before it aborts their signals. The default is 30,000. */
  stopTimeoutMs?: number;
  /** The default is `console`. */
  logger?: Logger;
}

interface Queue<T> extends LeaseSource {
  pull(options: PullOptions): Promise<Delivery<T>[]>;
}

/** Messages of one pull that are handled one after the other: those of an ordered key, or a single other message. */
interface Sequence<T> {
  waiting: Job<T>[];
  /** This resolves when the last handler has ended. */
  done: Promise<void>;
}

/** How long a handler may clean up after its signal was aborted by a stop. */
const CLEANUP_MS = 5000;
const LEASE_MS_MAX = 43_200_000;

export class Worker<T = unknown> {
  readonly #queue: Queue<T>;
  readonly #handler: Handler<T>;
  readonly #options: Required<WorkerOptions>;
  /** The newest sequence of each key. Each occupies one of the `concurrency` handlers. */
  readonly #sequences = new Map<string, Sequence<T>>();
  readonly #stopped = new AbortController();
  #running: Promise<void> | undefined;
  /** Wakes the pull loop if it waits for a free handler. */
  #wake = () => {};

  constructor(queue: Queue<T>, handler: Handler<T>, options: WorkerOptions) {
    if (typeof handler !== "function") throw new TypeError("the third argument of worker must be the handler function");
    const { concurrency = 10, leaseMs = 30_000, waitMs = 1000, stopTimeoutMs = 30_000, logger = console } = options;
    this.#queue = queue;
    this.#handler = handler;
    this.#options = {
      concurrency: inRange("concurrency", concurrency, 1),
      leaseMs: inRange("leaseMs", leaseMs, 100, LEASE_MS_MAX),
      waitMs: inRange("waitMs", waitMs, 1),
      stopTimeoutMs: inRange("stopTimeoutMs", stopTimeoutMs, 0),
      logger,
    };
  }

  /** Works until `stop` is called. It rejects, after a clean stop, for an error that a retry can't fix. */
  run(): Promise<void> {
    this.#running ??= this.#run();
    return this.#running;
  }

  /** Makes `run` resolve once the running handlers have ended and their messages are settled. This is final. */
  stop(): void {
    this.#stopped.abort();
    this.#wake();
  }

  async #run(): Promise<void> {
    const { leaseMs, waitMs, stopTimeoutMs, logger } = this.#options;
    const leases = new Leases(this.#queue, leaseMs, logger);
    const abandoned = new AbortController();
    const stopped = new Promise((resolve) => this.#stopped.signal.addEventListener("abort", resolve));
    const pulling = this.#pullUntilStopped(leases, abandoned.signal);
    const pulled = Promise.allSettled([pulling]);
    await Promise.race([stopped, pulled]);
    this.stop();
    for (const { waiting } of this.#sequences.values()) release(leases, waiting);
    const handlers = Promise.all([...this.#sequences.values()].map(({ done }) => done));
    // The pull in progress may still bring messages, which would otherwise be leased to nobody.
    const lastPull = waitAtMost(waitMs + PAUSE_MS, pulled).then(() => abandoned.abort());
    await waitAtMost(stopTimeoutMs, handlers);
    leases.abortAll(new Error(`the worker has stopped, and its stopTimeoutMs of ${stopTimeoutMs} is over`));
    await Promise.all([lastPull, waitAtMost(CLEANUP_MS, handlers)]);
    await leases.close();
    return pulling;
  }

  async #pullUntilStopped(leases: Leases, signal: AbortSignal): Promise<void> {
    const { concurrency, leaseMs, waitMs, logger } = this.#options;
    while (!this.#stopped.signal.aborted) {
      const max = Math.min(concurrency - this.#sequences.size, LEASES_MAX);
      if (max <= 0) {
        await new Promise<void>((resolve) => {
          this.#wake = resolve;
        });
      } else {
        try {
          this.#receive(leases, await this.#queue.pull({ max, leaseMs, waitMs, signal }));
        } catch (error) {
          if (signal.aborted) return;
          if (!isTransient(error)) throw error;
          logger.warn(`A pull from ${this.#queue.name} failed, and will be retried: ${error}`);
          await sleep(PAUSE_MS, this.#stopped.signal);
        }
      }
      await sleep(0); // Quick handlers end meanwhile, so that the next pull is a full one.
    }
  }

  #receive(leases: Leases, deliveries: Delivery<T>[]): void {
    const byKey = new Map<string, Job<T>[]>();
    for (const delivery of deliveries) {
      const key = sequenceKey(delivery);
      byKey.set(key, [...(byKey.get(key) ?? []), { ...delivery, signal: leases.hold(delivery.lease.id) }]);
    }
    for (const [key, waiting] of byKey) {
      if (this.#stopped.signal.aborted) release(leases, waiting);
      // The cluster delivers a key again only after its earlier leases have ended, but their handler may still run.
      const earlier = this.#sequences.get(key);
      if (earlier) release(leases, earlier.waiting);
      const done = this.#handleInTurn(leases, waiting, earlier?.done).then(() => {
        if (this.#sequences.get(key)?.done === done) this.#sequences.delete(key);
        this.#wake();
      });
      this.#sequences.set(key, { waiting, done });
    }
  }

  async #handleInTurn(leases: Leases, waiting: Job<T>[], earlier: Promise<void> | undefined): Promise<void> {
    await earlier;
    while (waiting[0] && leases.isCertain(waiting[0].lease.id) && !this.#stopped.signal.aborted) {
      if (!(await this.#handle(leases, waiting.shift() as Job<T>))) break;
    }
    release(leases, waiting);
  }

  /** Runs the handler, records the outcome, and returns whether the message is acknowledged. */
  async #handle(leases: Leases, job: Job<T>): Promise<boolean> {
    const { signal, lease } = job;
    const handler = this.#handler;
    try {
      await handler(job);
      // A handler that was told to end may have returned before its work was done.
      signal.throwIfAborted();
      leases.finish(lease.id, { ack: [lease.id] });
      return true;
    } catch (error) {
      leases.finish(lease.id, signal.aborted ? { release: [lease.id] } : outcomeOfError(lease.id, error));
      if (!signal.aborted && !isDeliberate(error)) {
        this.#options.logger.error(`The handler of ${this.#queue.name} failed for message ${job.id}.`, error);
      }
      return false;
    }
  }
}

/** Returns a key that the delivery shares with those that must not be handled at the same time. */
function sequenceKey({ ordering, partitionID, partitionKey, lease }: Delivery): string {
  if (ordering === "partition") return `partition ${partitionID}`;
  return ordering && partitionKey !== null ? `key ${partitionKey}` : `lease ${lease.id}`;
}

/** Removes the jobs from the list and returns them to the cluster, which does not count that as a failure. */
function release(leases: Leases, jobs: Job[]): void {
  for (const { lease } of jobs.splice(0)) leases.finish(lease.id, { release: [lease.id] });
}
