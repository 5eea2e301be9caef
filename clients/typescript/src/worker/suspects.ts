/**
 * Finds the jobs that may be killing their processes. Such a job runs alone, so that no other shares its failures.
 *
 * The cluster keeps the evidence, and marks a suspect when it delivers it. One before 0.6.0 does not. But a worker
 * reports an error with each failure, and a process that dies reports nothing, so there a job that keeps returning
 * without an error is a suspect. Its neighbours of those deliveries are suspects too, and succeed once they run alone.
 */

import { performance } from "../clock.js";
import { FalconQError } from "../errors.js";
import type { Delivery } from "../types.js";
import { orderingKey } from "./lease.js";
import { SETTINGS_MS, suspectCount } from "./pull-size.js";
import type { Subscription } from "./types.js";

/** The jobs of a pull wait for their lookups at most this long. */
const LOOKUP_MS = 1000;
/** So many jobs are looked up at a time. */
const LOOKUPS_MAX = 10;
const CLEARED_MAX = 1000;
/** A cluster marks suspects from this version on. An older one is asked again later, since it may have been upgraded. */
const MARKS = { version: 12, askEveryMs: 60_000 };

/** It makes requests only for the first job, and for jobs that have failed before or can fail only once. */
export class Suspects {
  /** Whether the cluster is too old to mark suspects, or did not tell its version when it was asked. */
  mustGuess = false;
  #askVersionAt = Number.NEGATIVE_INFINITY;
  readonly #queue: Subscription;
  /** The topic's `maxDeliveries`. It is 0 if there is none, and undefined until it is known. */
  #deliveriesMax: number | undefined;
  #readAt = Number.NEGATIVE_INFINITY;
  /** The jobs that have run alone here and done no harm. One that is postponed would otherwise do so forever. */
  #cleared: string[] = [];

  constructor(queue: Subscription) {
    this.#queue = queue;
  }

  /** Takes a job that has run alone without harm. */
  clear({ id }: Delivery): void {
    this.#cleared = [...this.#cleared, id].slice(-CLEARED_MAX);
  }

  /** Returns which delivery of its job this is, for the log of a failure. */
  describe(delivery: Delivery): string {
    const text = `delivery ${tryOf(delivery)}${this.#deliveriesMax ? ` of ${this.#deliveriesMax}` : ""}`;
    return this.isLast(delivery) ? `${text}, so it becomes a dead letter` : text;
  }

  /** Whether a failure of this delivery is known to make a dead letter. */
  isLast(delivery: Delivery): boolean {
    return tryOf(delivery) >= (this.#deliveriesMax || Number.POSITIVE_INFINITY);
  }

  /** Returns a job of this pull that must run alone, if there is one. */
  async firstOf<T>(deliveries: Delivery<T>[]): Promise<Delivery<T> | undefined> {
    const hasRetries = deliveries.some(({ deliveryCount, crashes }) => deliveryCount > 1 || crashes);
    if (hasRetries || (this.#deliveriesMax ?? 1) === 1) await this.#readLimit();
    if (!hasRetries) return undefined;
    const heads = new Map<string, Delivery<T>>(); // A job can't run before an earlier one of its ordered key.
    for (const each of deliveries) {
      const key = orderingKey(each) ?? each.id;
      if (!heads.has(key)) heads.set(key, each);
    }
    const marked = [...heads.values()].find(({ crashes }) => crashes?.mustRunAlone);
    if (marked) return marked;
    const least = suspectCount(this.#deliveriesMax ?? 0);
    const returning = [...heads.values()].filter(
      ({ id, deliveryCount, crashes }) => !crashes && deliveryCount >= least && !this.#cleared.includes(id),
    );
    if (returning.length > 0 && performance.now() >= this.#askVersionAt) await this.#askVersion();
    const endsAt = performance.now() + LOOKUP_MS;
    while (this.mustGuess && returning.length > 0 && performance.now() < endsAt) {
      const part = returning.splice(0, LOOKUPS_MAX);
      const call = { timeoutMs: Math.max(Math.ceil(endsAt - performance.now()), 1) };
      const found = await Promise.allSettled(part.map(({ id }) => this.#queue.readJob(id, call)));
      const index = found.findIndex((each) => each.status === "fulfilled" && !each.value.error);
      if (index >= 0) return part[index];
    }
    return undefined;
  }

  /** Tells the cluster that the job now runs alone. Returns false if it must not run, since no crash would count. */
  async announce({ lease }: Delivery, signal: AbortSignal): Promise<boolean> {
    try {
      return (await this.#queue.settle({ alone: [lease.id] }, { signal })).ok > 0;
    } catch (error) {
      return error instanceof FalconQError && error.code === "unknown_field";
    }
  }

  /** Tells the cluster that the end of this process would no longer be the job's fault. */
  async withdraw({ lease }: Delivery): Promise<void> {
    await this.#queue.settle({ stopping: [lease.id] }, { timeoutMs: LOOKUP_MS }).catch(() => {});
  }

  async #askVersion(): Promise<void> {
    const version = await this.#queue.readClusterVersion({ timeoutMs: LOOKUP_MS }).catch(() => 0);
    this.mustGuess = (version ?? 0) < MARKS.version;
    this.#askVersionAt = this.mustGuess ? performance.now() + MARKS.askEveryMs : Number.POSITIVE_INFINITY;
  }

  async #readLimit(): Promise<void> {
    if (performance.now() - this.#readAt < SETTINGS_MS) return;
    this.#readAt = performance.now();
    try {
      this.#deliveriesMax = (await this.#queue.readTopic({ timeoutMs: LOOKUP_MS })).maxDeliveries ?? 0;
    } catch {
      // The pulls report an outage, and the limit stays as it was.
    }
  }
}

/** Returns the number of this delivery among those that count toward `maxDeliveries`. */
function tryOf({ deliveryCount, crashes }: Delivery): number {
  return deliveryCount - (crashes?.lostCount ?? 0);
}
