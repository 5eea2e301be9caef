/** A kind of step that waits for an answer from outside its flow. */

import type { Client } from "./client.js";
import { type Duration, milliseconds, type WithUnits } from "./durations.js";
import { fromJson } from "./json.js";
import { checkedClient, Queue, type QueueOptions } from "./queue.js";
import { roundTrip } from "./round-trip.js";
import { asMisfit, awaiting, isSchema, Misfit, readStored, type StandardSchema } from "./schema.js";
import type { AnswerOptions, FlowName } from "./types.js";
import { ANSWER_HEADER, ASK, type Asking, REOPEN } from "./worker/job.js";
import { validReason } from "./worker/outcomes.js";
import type { ForwardOptions, Job } from "./worker/types.js";

/** The key of a question's method that reads a job's answer before its handler. All copies of this package share it. */
export const READ_OR_REOPEN: unique symbol = Symbol.for("falconq-cluster.readOrReopen");

const OPTIONS = ["timeoutMs", "partitionKey", "priority"];

/** The timeout of a question, and the options of its steps, which work as for a `Queue`. */
export interface QuestionOptions<Message> extends Pick<QueueOptions<Message>, "partitionKey" | "priority"> {
  /** How long a step waits for its answer, up to a year. */
  timeoutMs: Duration;
}

export interface AskOptions extends ForwardOptions {
  /** A flow that asks a question several times gives each a name. A job that repeats one becomes a dead letter. */
  name?: string;
  /** It replaces the question's timeout. */
  timeoutMs?: Duration;
}

/**
 * A kind of step that runs once somebody has answered it, or else after its timeout. It holds no worker meanwhile.
 *
 * Register its handler with `Handlers.on`, as for a `Queue`. An answer that does not fit its schema never reaches the
 * handler. It counts as none, and reopens the question.
 */
export class Question<
  in out Message,
  in out Answer,
  in out Result = void,
  in out MessageInput = Message,
  in out AnswerInput = Answer,
  in out ResultInput = Result,
> {
  /** The name of the topic, for the calls that take a name. */
  readonly name: string;
  /** The schema of its messages, if it has one. */
  readonly messageSchema: StandardSchema<MessageInput, Message> | undefined;
  /** The schema of its answers, if it has one. */
  readonly answerSchema: StandardSchema<AnswerInput, Answer> | undefined;
  /** The schema of what its handler returns, if it has one. */
  readonly resultSchema: StandardSchema<ResultInput, Result> | undefined;
  readonly #queue: Queue<Message, void, MessageInput>;
  readonly #timeoutMs: number;

  /** With types alone, as in `new Question<Doc, boolean>(...)`, values must be those that JSON keeps as they are. */
  constructor(name: string, options: QuestionOptions<Message>);
  /** With schemas, their outputs are the message and the answer. An answer that does not fit throws at its sender. */
  constructor(
    name: string,
    messageSchema: StandardSchema<MessageInput, Message>,
    answerSchema: StandardSchema<AnswerInput, Answer>,
    options: QuestionOptions<Message>,
  );
  /** With a result schema, the handler's result is checked too. */
  constructor(
    name: string,
    messageSchema: StandardSchema<MessageInput, Message>,
    answerSchema: StandardSchema<AnswerInput, Answer>,
    resultSchema: StandardSchema<ResultInput, Result>,
    options: QuestionOptions<Message>,
  );
  constructor(name: string, ...given: unknown[]) {
    const nextSchema = () => (isSchema(given[0]) ? given.shift() : undefined);
    this.messageSchema = nextSchema() as typeof this.messageSchema;
    this.answerSchema = nextSchema() as typeof this.answerSchema;
    this.resultSchema = nextSchema() as typeof this.resultSchema;
    if (given.length !== 1 || Object.keys(Object(given[0])).some((each) => !OPTIONS.includes(each))) {
      throw new TypeError(`a question takes Standard Schemas, and then these options: ${OPTIONS.join(", ")}`);
    }
    const { timeoutMs, ...options } = given[0] as QuestionOptions<Message>;
    this.#timeoutMs = checkedTimeout(timeoutMs);
    this.#queue = this.messageSchema ? new Queue(name, this.messageSchema, options) : new Queue(name, options);
    this.name = name;
  }

  /** Forwards the message as a step of `job` that waits for its answer, as `Queue.forward` does for other steps. */
  ask(job: Job, message: MessageInput, { name = "", timeoutMs, ...options }: AskOptions = {}): void {
    const delayMs = timeoutMs === undefined ? this.#timeoutMs : checkedTimeout(timeoutMs);
    this.#queue.forward(job, [message], { ...options, delayMs });
    (job as Job & Asking)[ASK]?.(name);
  }

  /** Returns the answer with which the job runs, or null after its timeout. It throws if the answer does not fit. */
  async answerOf(job: Job<Message>): Promise<Answer | null> {
    const text = job.headers?.[ANSWER_HEADER];
    if (text === undefined) return null;
    const stored = fromJson(text);
    try {
      return (this.answerSchema ? await awaiting(readStored(this.answerSchema, stored)) : stored) as Answer;
    } catch (error) {
      const { message, summary } = asMisfit(error);
      const what = "the answer does not fit its schema";
      throw new Misfit(`${what}: ${message}`, `Misfit: ${what}: ${summary}`);
    }
  }

  /**
   * Returns whether the job's answer can be read. Otherwise it has the worker reopen the question.
   * @internal
   */
  async [READ_OR_REOPEN](job: Job<Message>): Promise<boolean> {
    try {
      await this.answerOf(job);
      return true;
    } catch (error) {
      const { message, summary } = asMisfit(error);
      (job as Asking)[REOPEN]?.({ error: validReason(message) ?? summary, summary, timeoutMs: this.#timeoutMs });
      return false;
    }
  }

  /**
   * Works like `Client.answerFlow`, for the `flow` whose first job is in the queue or topic `to`.
   * It throws a `TypeError` if the handler would not get an equal answer.
   */
  async answer(
    client: Client,
    answer: AnswerInput,
    { to, flow, ...options }: WithUnits<AnswerOptions> & { to: { name: string } | string; flow: FlowName },
  ): Promise<boolean> {
    let stored: unknown;
    try {
      ({ stored } = await awaiting(roundTrip(answer, this.answerSchema)));
    } catch (error) {
      if (!(error instanceof Misfit)) throw error;
      throw new TypeError(`the answer does not fit question ${this.name}: ${error.message}`);
    }
    const topic = typeof to === "string" ? to : to.name;
    return await checkedClient(client).answerFlow(topic, flow, this.name, stored, options);
  }
}

function checkedTimeout(timeoutMs: Duration): number {
  const ms = milliseconds(timeoutMs);
  if (typeof ms === "number" && ms > 0) return ms;
  throw new TypeError('a question needs a timeoutMs above 0, such as "3d"');
}
