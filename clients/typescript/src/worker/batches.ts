/**
 * Calls a batch handler, and decides when its worker lets more jobs gather.
 *
 * No job is leased while a batch fills. Instead, a worker that has caught up rests before its next pull, and the jobs
 * gather in the topic, where any worker can take them.
 *
 * A pull is for one batch, since its jobs may have many keys, or be retries, and then need many calls. Only behind a
 * backlog that has just filled all batches of a pull is the next one for all free calls.
 *
 * With the consumer's `batchSize`, each pull is the turn of one key. A short batch then says nothing about the other
 * keys, so the worker has caught up only when a key comes round again with no full batch in between.
 */

import { performance } from "../clock.js";
import type { StandardSchema } from "../schema.js";
import type { Delivery } from "../types.js";
import { isObject, kindOf } from "../values.js";
import { Cancelled } from "./outcomes.js";
import { isError, judgeEach } from "./returns.js";
import type { BatchHandler, Job, Pulled } from "./types.js";

/** An idle worker pulls after each rest. If its rests are shorter than this, it uses long polls instead. */
const POLL_MS_MIN = 50;
const SHORT_KEYS_MAX = 1000;

/** The outcome of a job whose handler has returned no array. All copies of this package share its value. */
const NO_ITEM = { status: "fulfilled", value: Symbol.for("falconq-cluster.no-item") } as const;

/** The key under which a handler of `Handlers` returns outcomes that are judged already. All copies share it too. */
export const JUDGED = Symbol.for("falconq-cluster.judged");

export type Outcomes<T> = Map<Job<T>, PromiseSettledResult<unknown>>;

/**
 * Returns the size of the largest batch that may have this job. A batch halves with each failed try, and a last try is
 * alone, so that a bad job kills no other.
 *
 * The node has the same rule for a consumer with `batchSize`, whose pulls therefore stay whole.
 */
export function batchMax({ deliveryCount, isLastTry }: Delivery, size: number): number {
  const failedCount = deliveryCount - 1;
  if (failedCount < 1) return size;
  return isLastTry ? 1 : Math.max(Math.floor(size / 2 ** failedCount), 1);
}

/** Calls the handler, and waits for the promises in its array too. It rejects if the call has failed as a whole. */
export async function outcomesOf<T>(
  handler: BatchHandler<T>,
  jobs: Job<T>[],
  schema: StandardSchema | undefined,
): Promise<Outcomes<T>> {
  const given = [...jobs]; // The handler may sort its array, and its results then have that order.
  const returned: unknown = await handler(given);
  if (returned === undefined) return new Map(jobs.map((job) => [job, NO_ITEM]));
  if (isObject(returned) && JUDGED in returned) return returned[JUDGED] as Outcomes<T>;
  if (isError(returned)) throw returned;
  const expected = `a batch handler must return nothing, or an array with a result or error for each of its ${given.length} jobs`;
  if (!Array.isArray(returned)) throw new TypeError(`${expected}, not a value of type ${kindOf(returned)}`);
  const settled = await judgeEach(returned, schema);
  if (settled.length !== given.length) throw new TypeError(`${expected}, but its array has ${settled.length}`);
  return new Map(settled.map((outcome, index) => [given[index] as Job<T>, outcome]));
}

/** Returns or throws what a handler for this one job would have. */
export function outcomeOf<T>(outcomes: Outcomes<T>, job: Job<T>, hasSeenSignal: boolean): unknown {
  const outcome = outcomes.get(job);
  if (outcome?.status === "rejected") throw outcome.reason;
  if (outcome?.value !== NO_ITEM.value) return outcome?.value;
  if (hasSeenSignal) throw new Cancelled(); // Nothing says that the handler has gone on with the other jobs.
  return undefined;
}

/** The rests of one worker with a batch handler. */
export class Filling {
  readonly #size: number;
  readonly #fillMs: number;
  /** The keys that have had a short batch since the last rest or full batch. */
  readonly #shortKeys = new Set<string | null>();
  #restsUntil = 0;
  #isBehind = false;

  constructor({ batch, fillMs }: { batch: number; fillMs: number }) {
    this.#size = batch;
    this.#fillMs = fillMs;
  }

  get restLeftMs(): number {
    return this.#restsUntil - performance.now();
  }

  /** Whether the next pull may be a long poll. At an empty topic, that would return the first job alone. */
  get mayWait(): boolean {
    return this.#isBehind || this.#fillMs < POLL_MS_MIN;
  }

  /** Takes the response to a pull that could have had `fullCount` jobs. */
  record({ deliveries, isRateLimited }: Pulled<unknown>, fullCount: number): void {
    const [key, other] = new Set(deliveries.map(({ partitionKey }) => partitionKey));
    const isFirstTurn = key !== undefined && other === undefined && !this.#shortKeys.has(key);
    this.#isBehind = deliveries.length >= fullCount || isRateLimited;
    // A limit on bytes may have cut a pull for several batches short.
    if (this.#isBehind || deliveries.length >= this.#size) this.#shortKeys.clear();
    else if (isFirstTurn && this.#shortKeys.size < SHORT_KEYS_MAX) this.#shortKeys.add(key);
    else {
      this.#shortKeys.clear();
      this.#restsUntil = performance.now() + this.#fillMs;
    }
  }
}
