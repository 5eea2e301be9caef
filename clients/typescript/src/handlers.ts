/** Collects the handlers of queues without a client, and makes ordinary workers of them. */

import type { Client } from "./client.js";
import type { WithUnits } from "./durations.js";
import { DEFAULT_CONSUMER } from "./only-consumer.js";
import { type Question, READ_OR_REOPEN } from "./question.js";
import type { Queue } from "./queue.js";
import { roundTrip } from "./round-trip.js";
import { asMisfit, awaiting, Misfit, readStored, type StandardSchema } from "./schema.js";
import { JUDGED, type Outcomes, outcomesOf } from "./worker/batches.js";
import { OF_QUEUE } from "./worker/naming.js";
import { isDeliberate } from "./worker/outcomes.js";
import { drainInRounds } from "./worker/rounds.js";
import type {
  BatchHandler,
  BatchHandlerOptions,
  Handler,
  Job,
  OfQueue,
  RunOptions,
  WorkerOptions,
} from "./worker/types.js";
import type { Worker } from "./worker/worker.js";

/** The options of the worker for one queue. */
export interface HandlerOptions extends WorkerOptions {
  /** The name of the consumer. Without one, the worker is the consumer `default`. */
  consumer?: string;
}

interface Entry extends OfQueue {
  name: string;
  handler: Handler;
  options: WithUnits<HandlerOptions>;
}

/** Makes a job ready for its handler, and returns whether the handler gets it. */
type Prepare = (job: Job) => Promise<boolean>;

/** The handlers that run in one process. It needs no client until they run. */
export class Handlers {
  readonly #options: WithUnits<HandlerOptions>;
  /** The handler of each topic and consumer. */
  readonly #entries = new Map<string, Entry>();

  /** The options apply to each queue separately, even `concurrency`. */
  constructor(options: WithUnits<HandlerOptions> = {}) {
    this.#options = options;
  }

  /**
   * Registers the handler of a queue or question, and returns it. Each option replaces that of `new Handlers(...)`.
   *
   * With `batch`, the handler takes an array of up to that many jobs of one partition key. It returns an array with each
   * job's result or error, or nothing if the queue has no results.
   */
  on<Message, Result, MessageInput, ResultInput, Answer, AnswerInput>(
    queue:
      | Queue<Message, Result, MessageInput, ResultInput>
      | Question<Message, Answer, Result, MessageInput, AnswerInput, ResultInput>,
    handler: BatchHandler<Message, ResultInput>,
    options: WithUnits<HandlerOptions & BatchHandlerOptions>,
  ): BatchHandler<Message, ResultInput>;
  on<Message, Result, MessageInput, ResultInput, Answer, AnswerInput>(
    queue:
      | Queue<Message, Result, MessageInput, ResultInput>
      | Question<Message, Answer, Result, MessageInput, AnswerInput, ResultInput>,
    handler: (job: Job<Message>) => ResultInput | Promise<ResultInput>,
    options?: WithUnits<HandlerOptions>,
  ): (job: Job<Message>) => ResultInput | Promise<ResultInput>;
  on(
    queue: Pick<Queue<unknown, unknown>, "name" | "messageSchema" | "resultSchema"> & {
      isLog?: boolean;
      [READ_OR_REOPEN]?(job: Job): Promise<boolean>;
    },
    handler: Handler | BatchHandler,
    given: WithUnits<HandlerOptions & Partial<BatchHandlerOptions>> = {},
  ): Handler | BatchHandler {
    if (!("messageSchema" in Object(queue)) || typeof handler !== "function") {
      throw new TypeError("handlers.on takes a Queue and a function, as in handlers.on(emails, async (job) => {})");
    }
    const { name, resultSchema, isLog = false } = queue;
    const options = { ...this.#options, ...given };
    const { consumer = DEFAULT_CONSUMER } = options;
    const key = `${name}/${consumer}`;
    if (this.#entries.has(key)) {
      const text = `queue ${name} has a handler already for the consumer ${consumer}`;
      throw new Error(`${text}, and a job has only one; give a further subscriber a consumer of its own`);
    }
    const prepare = preparation(queue.messageSchema, queue[READ_OR_REOPEN]?.bind(queue));
    const checking = preparing(prepare, handler, options.batch !== undefined, resultSchema) as Handler;
    const storedResult = async (value: unknown) => (await awaiting(roundTrip(value, resultSchema))).stored;
    this.#entries.set(key, { name, isLog, handler: checking, storedResult, resultSchema, options });
    return handler;
  }

  /** Returns a new worker for each handler, in their order. It throws if there is none. */
  workers(client: Client): Worker[] {
    return this.#workers(client, (handler) => handler);
  }

  #workers(client: Client, wrap: (handler: Handler, queue: string) => Handler): Worker[] {
    if (this.#entries.size === 0) {
      throw new Error("there are no handlers; import the modules that register them with handlers.on(...)");
    }
    return Array.from(this.#entries.values(), ({ name, handler, options, ...ofQueue }) => {
      const { consumer, ...others } = { ...options, [OF_QUEUE]: ofQueue };
      return consumer === undefined
        ? client.worker(name, wrap(handler, name), others)
        : client.worker(name, consumer, wrap(handler, name), others);
    });
  }

  /** Runs all workers until a signal stops them. If one fails, all stop, and this rejects with its error. */
  async run(client: Client, options: RunOptions = {}): Promise<void> {
    const workers = this.workers(client);
    const runs = workers.map((each) => each.run(options));
    try {
      await Promise.all(runs);
    } finally {
      await Promise.all(workers.map((each) => each.stop()));
    }
  }

  /**
   * Runs the handlers until no job is due, and returns how many jobs have succeeded.
   * It also waits for the final jobs and the notices of `onFailure` that those jobs have made due.
   */
  async drain(client: Client, { signal }: Pick<RunOptions, "signal"> = {}): Promise<number> {
    const delivered: string[] = [];
    const workers = this.#workers(client, (handler, queue) => (given) => {
      for (const { id } of [given].flat()) delivered.push(`${queue}/${id}`);
      return handler(given);
    });
    return await drainInRounds(client, workers, delivered, signal);
  }
}

/** Returns what decodes a job's message, and then reads the answer of a question. */
function preparation(schema: StandardSchema | undefined, readOrReopen: Prepare | undefined): Prepare | undefined {
  if (!schema) return readOrReopen;
  return async (job) => {
    await decode(schema, job);
    return readOrReopen ? await readOrReopen(job) : true;
  };
}

/** Returns a handler that first prepares the jobs. In a batch, one whose message does not fit fails alone. */
function preparing(
  prepare: Prepare | undefined,
  handler: Handler | BatchHandler,
  takesBatches: boolean,
  resultSchema: StandardSchema | undefined,
): Handler | ((jobs: Job[]) => unknown) {
  if (!prepare) return handler;
  if (!takesBatches) {
    return async (job: Job) => ((await prepare(job)) ? await (handler as Handler)(job) : undefined);
  }
  return async (jobs: Job[]) => {
    const ready = new Set<Job>();
    const prepared = await Promise.allSettled(
      jobs.map(async (job) => {
        if (await prepare(job)) ready.add(job);
      }),
    );
    const fitting = jobs.filter((job) => ready.has(job));
    let outcomes: Outcomes<unknown> = new Map();
    try {
      if (fitting.length > 0) outcomes = await outcomesOf(handler as BatchHandler, fitting, resultSchema);
    } catch (reason) {
      for (const job of fitting) outcomes.set(job, { status: "rejected", reason });
    }
    return { [JUDGED]: new Map(jobs.map((job, index) => [job, outcomes.get(job) ?? prepared[index]])) };
  };
}

/** A message that does not fit fails only its try, because a newer worker may know its shape. */
async function decode(schema: StandardSchema, job: Job): Promise<void> {
  try {
    job.message = await awaiting(readStored(schema, job.message));
  } catch (error) {
    if (isDeliberate(error)) throw error;
    const { message, summary } = asMisfit(error);
    const what = "the message does not fit its schema";
    throw new Misfit(`${what}: ${message}`, `Misfit: ${what}: ${summary}`);
  }
}
