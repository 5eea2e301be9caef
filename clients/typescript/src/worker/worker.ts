/** The worker as programs see it: its options, and the ways to start and to stop it. */

import { hasCode, UNNAMED } from "../only-consumer.js";
import { inRange, onAbort } from "../waiting.js";
import { unlessInHandler } from "./callers.js";
import { headerFilter } from "./filtering.js";
import { LEASES_MAX } from "./leases.js";
import { neverThrowing, STANDARD_ERROR } from "./log.js";
import { consumerOf, noConsumer } from "./naming.js";
import { Run } from "./run.js";
import { stopOnSignals } from "./signals.js";
import type {
  BatchHandler,
  BatchHandlerOptions,
  Handler,
  Options,
  RunOptions,
  Source,
  WorkerOptions,
} from "./types.js";
import { noteWrappersFor } from "./wrappers.js";

const WAIT_MS = 1000;
const LEASE_MS_MAX = 43_200_000;
const NAME_CHARS_MAX = 64;

export class Worker<T = unknown> {
  /** The name of the worker's topic. */
  readonly topic: string;
  readonly #source: Source<T>;
  readonly #handler: Handler<T> | BatchHandler<T>;
  readonly #options: Options;
  #isStopped = false;
  /** This ends the run or drain in progress, if there is one. */
  #working: AbortController | undefined;
  #run: Run<T> | undefined;
  /** This resolves when the latest run or drain has ended, even if that has failed. */
  #ended: Promise<void> = Promise.resolve();
  #running: Promise<void> | undefined;

  constructor(
    source: Source<T>,
    handler: Handler<T> | BatchHandler<T>,
    options: WorkerOptions & Partial<BatchHandlerOptions>,
  ) {
    if (typeof handler !== "function")
      throw new TypeError("worker needs the handler function after the topic, or after the consumer's name");
    const { concurrency = 10, leaseMs = 30_000, waitMs = WAIT_MS, stopTimeoutMs = 25_000, timeLimitMs } = options;
    const { warnAfterMs = 60_000, leaseAhead = true, logger = STANDARD_ERROR } = options;
    if (typeof leaseAhead !== "boolean") throw new TypeError("leaseAhead must be true or false");
    if (options.name !== undefined && !(typeof options.name === "string" && options.name.length <= NAME_CHARS_MAX)) {
      throw new TypeError(`name must be a string of at most ${NAME_CHARS_MAX} characters`);
    }
    if (options.only !== undefined && (source.consumer ?? UNNAMED) === UNNAMED) {
      throw new TypeError("only needs a named consumer, because no other worker of that gets the skipped messages");
    }
    this.topic = source.topic;
    this.#source = source;
    this.#handler = handler;
    this.#options = {
      concurrency: inRange("concurrency", concurrency, 1),
      leaseMs: inRange("leaseMs", leaseMs, 100, LEASE_MS_MAX),
      followsLease: options.leaseMs === undefined,
      waitMs: inRange("waitMs", waitMs, 1),
      hasStandingPull: options.waitMs === undefined,
      stopTimeoutMs: inRange("stopTimeoutMs", stopTimeoutMs, 0),
      timeLimitMs: timeLimitMs === undefined ? Number.POSITIVE_INFINITY : inRange("timeLimitMs", timeLimitMs, 1),
      warnAfterMs: inRange("warnAfterMs", warnAfterMs, 1),
      leaseAhead,
      batching: batchingOf(options),
      only: options.only === undefined ? undefined : headerFilter(options.only),
      storedResult: source.storedResult,
      resultSchema: source.resultSchema,
      logger: neverThrowing(logger),
    };
  }

  /** Works until it is stopped. It rejects, after a clean stop, for an error that a retry can't fix. */
  run(options: RunOptions = {}): Promise<void> {
    // After a stop or the abort of a `signal`, a run is another one.
    this.#running ??= this.#work(false, options).then(() => {
      this.#running = undefined;
    });
    return this.#running;
  }

  /**
   * Works until nothing is left to deliver, and returns how many messages were handled successfully.
   *
   * It waits for a delivery rate, but not for delays, for pauses or for retries that are not due. A job that finds no
   * room within the client's timeout is postponed, and counts no failure. A drain can be called again.
   */
  drain(options: RunOptions = {}): Promise<number> {
    return this.#work(true, options);
  }

  /**
   * Stops the worker for good, and resolves once its handlers have ended and their messages are settled.
   *
   * It never rejects. In a handler it resolves at once, because the stop waits for that handler. Don't await it in a
   * task that a handler has given to a scheduler such as p-limit, or it waits for `stopTimeoutMs`.
   */
  stop(): Promise<void> {
    this.#isStopped = true;
    this.#working?.abort();
    return unlessInHandler(this.#ended, this.#options.logger);
  }

  async #work(isDrain: boolean, { signals = [], signal }: RunOptions): Promise<number> {
    if (this.#working) throw new Error("the worker is already at work; wait for its run or drain to end");
    if (this.#isStopped) {
      const advice = "Create another one, or end a run or drain with its option signal instead of stop.";
      this.#options.logger.warn(`The worker of ${this.topic} does not start, because it was stopped. ${advice}`);
    }
    if (this.#isStopped || signal?.aborted) return 0;
    const stop = () => void this.stop();
    const removeListeners = stopOnSignals(signals, { stop, releaseAll: async () => await this.#run?.releaseAll() });
    const ending = new AbortController();
    ending.signal.addEventListener("abort", () => this.#run?.stop());
    const forgetSignal = onAbort(signal, () => ending.abort());
    this.#working = ending;
    const working = this.#findAndWork(isDrain, signals.length > 0, ending.signal).finally(() => {
      removeListeners();
      forgetSignal();
      this.#working = undefined;
      this.#run = undefined;
    });
    this.#ended = Promise.allSettled([working]).then(() => {});
    return await working;
  }

  /** Starts another run whenever one has lost its topic, which may come back with another consumer. */
  async #findAndWork(isDrain: boolean, mayExit: boolean, signal: AbortSignal): Promise<number> {
    const source = this.#source;
    const { logger } = this.#options;
    const isUnnamed = source.consumer === undefined;
    const find = (wasMissing: boolean) => consumerOf(source, { isDrain, wasMissing, logger, signal });
    let succeededCount = 0;
    if (source.resultSchema) await noteWrappersFor(source.resultSchema);
    let consumer = await find(false);
    while (consumer !== undefined && !signal.aborted) {
      const run = new Run(source.queueOf(consumer), this.#handler, { ...this.#options }, { isDrain, mayExit });
      this.#run = run;
      try {
        return succeededCount + (await run.work());
      } catch (error) {
        succeededCount += run.succeededCount;
        if (hasCode(error, "topic_not_found") && (isUnnamed || !isDrain)) {
          logger.warn(`The topic ${source.topic} does not exist. Its worker gets no job until it does.`);
          consumer = isDrain ? undefined : await find(true);
        } else if (hasCode(error, "consumer_not_found") && isUnnamed) {
          const refused = consumer;
          consumer = await find(false);
          if (consumer === refused) throw noConsumer(source.topic, error);
        } else throw error;
      }
    }
    return succeededCount;
  }
}

function batchingOf({ batch, fillMs, mixKeys }: Partial<BatchHandlerOptions>): Options["batching"] {
  if (batch === undefined) {
    if (fillMs === undefined && mixKeys === undefined) return undefined;
    throw new TypeError("fillMs and mixKeys are options of a batch handler; give its size too, as in { batch: 64 }");
  }
  if (mixKeys !== undefined && typeof mixKeys !== "boolean") throw new TypeError("mixKeys must be true or false");
  return {
    batch: inRange("batch", batch, 1, LEASES_MAX),
    fillMs: inRange("fillMs", fillMs ?? 100, 0),
    mixKeys: mixKeys ?? false,
  };
}
