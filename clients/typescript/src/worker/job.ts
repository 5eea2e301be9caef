/** The delivery as a handler gets it. */

import { messageFields } from "../encoding.js";
import { awaitedResults, awaitedSteps, causeOf, jobName, type ReadPage } from "../jobs.js";
import { toJson } from "../json.js";
import type { Delivery, NewMessage } from "../types.js";
import type { Lease } from "./lease.js";
import type { Leases } from "./leases.js";
import { progressText } from "./progress.js";
import type { FinalJobOptions, ForwardOptions, Job, Reopening, Subscription } from "./types.js";

export type StepReader = Pick<Subscription, "topic" | "readSteps">;

/** The key of a job's method that makes its latest step a question. All copies of this package share it. */
export const ASK: unique symbol = Symbol.for("falconq-cluster.ask");

/** The key of a job's method that has the worker reopen its question. All copies of this package share it. */
export const REOPEN: unique symbol = Symbol.for("falconq-cluster.reopen");

export interface Asking {
  [ASK]?: (name: string) => void;
  [REOPEN]?: (reopening: Reopening) => void;
}

export const ANSWER_HEADER = "falconq-answer";
const CAUSE_HEADER = "falconq-cause";

/** Writing a job to a log must not count as reading its signal. */
function fieldsWithoutSignal(this: Record<string, unknown>): Record<string, unknown> {
  const names = Object.keys(this).filter((name) => name !== "signal");
  return Object.fromEntries(names.map((name) => [name, this[name]]));
}

export function jobOf<T>(delivery: Delivery<T>, lease: Lease, leases: Leases, queue: StepReader): Job<T> {
  const set = (value: AbortSignal) => Object.defineProperty(job, "signal", { value, writable: true });
  const job = Object.defineProperty(delivery, "signal", {
    get() {
      lease.isWatched = true;
      return lease.signal;
    },
    set,
    enumerable: true,
    configurable: true,
  }) as Job<T>;
  const setProgress: Job["setProgress"] = (value) => {
    leases.setProgress(lease, progressText(value));
    job.progress = value;
  };
  const forward: Job["forward"] = (to, messages, options) => addForward(delivery, lease, to, messages, options);
  const setFinalJob: Job["setFinalJob"] = (to, message, options) => addFinal(delivery, lease, to, message, options);
  const stepResults: Job["stepResults"] = (options) =>
    awaitedResults(jobName(queue.topic, delivery.id), pageReader(queue, delivery.id, lease, options?.consumer));
  const steps: Job["steps"] = (options) => awaitedSteps(pageReader(queue, delivery.id, lease, options?.consumer));
  // These are not enumerable, because a job with a function could not be posted to another thread.
  Object.defineProperty(job, "toJSON", { value: fieldsWithoutSignal, writable: true });
  Object.defineProperty(job, "setProgress", { value: setProgress, writable: true });
  Object.defineProperty(job, "setFinalJob", { value: setFinalJob, writable: true });
  Object.defineProperty(job, "stepResults", { value: stepResults, writable: true });
  Object.defineProperty(job, "steps", { value: steps, writable: true });
  Object.defineProperty(job, ASK, { value: (name: string) => addQuestion(lease, name) });
  if (ANSWER_HEADER in delivery.headers) {
    const reopen = (reopening: Reopening) => {
      lease.forwarded = { to: queue.topic, texts: [], reopening };
    };
    Object.defineProperty(job, REOPEN, { value: reopen });
  }
  const cause = delivery.headers[CAUSE_HEADER];
  // It is parsed in the handler, where a header that can't be read fails only this job.
  if (cause !== undefined)
    Object.defineProperty(job, "cause", { get: () => causeOf(JSON.parse(cause)), enumerable: true });
  return Object.defineProperty(job, "forward", { value: forward, writable: true });
}

function pageReader<R>(queue: StepReader, id: string, { signal }: Lease, consumer?: string): ReadPage<R> {
  return (after) => queue.readSteps<R>(id, { signal, consumer, after });
}

/** Returns the JSON of each message. */
export function messageTexts(messages: readonly NewMessage[], completed = (own: NewMessage) => own): string[] {
  const isMessage = (each: unknown) => typeof each === "object" && each !== null && "message" in each;
  if (!Array.isArray(messages) || !messages.every(isMessage)) {
    throw new TypeError("messages must be an array such as [{ message: 1 }]");
  }
  if (messages.some((each: NewMessage) => each.uniqueKey != null)) {
    throw new TypeError("a forwarded message can't have a uniqueKey; publish it with the client instead");
  }
  if (messages.some((each: NewMessage) => each.onFailure != null)) {
    throw new TypeError("a forwarded message can't have onFailure; give that to the first job of the flow");
  }
  return Array.from(messages, (each, index) => toJson(messageFields(completed(each)), `the message at index ${index}`));
}

function addForward(
  delivery: Delivery,
  lease: Lease,
  to: string,
  messages: readonly NewMessage[],
  options?: ForwardOptions,
): void {
  refuseQueue(to, "STEPS.forward(job, messages)");
  const before = lease.forwarded;
  if (before && before.texts.length > 0 && before.to !== to) {
    throw new Error(`job ${delivery.id} is already forwarded to ${before.to}, and can have only one target`);
  }
  const texts = keptTexts(delivery, messages, options);
  if (texts.length === 0) return;
  lease.forwarded = { ...before, to, texts: (before?.texts ?? []).concat(texts) };
}

function addFinal(delivery: Delivery, lease: Lease, to: string, message: NewMessage, options?: FinalJobOptions): void {
  refuseQueue(to, "TOTALS.setFinalJob(job, message)");
  const before = lease.forwarded;
  if (before?.final) {
    throw new Error(`job ${delivery.id} already has a final job in ${before.final.to}, and can have only one`);
  }
  if (typeof message !== "object" || message === null || !("message" in message)) {
    throw new TypeError("the final job must be an object such as { message: 1 }");
  }
  const final = { to, text: keptTexts(delivery, [message], options).join(), despiteFailures: options?.despiteFailures };
  lease.forwarded = { to, texts: [], ...before, final };
}

function addQuestion({ forwarded }: Lease, name: string): void {
  if (forwarded) forwarded.questions = [...(forwarded.questions ?? []), name];
}

function refuseQueue(to: unknown, example: string): void {
  if (typeof to === "string") return;
  throw new TypeError(`the topic's name must be a string; with a queue, call its own method, as in ${example}`);
}

/** Encoding the messages now throws in the handler, and keeps later changes of the values out. */
function keptTexts(
  delivery: Delivery,
  messages: readonly NewMessage[],
  { keepKey = true, keepPriority }: ForwardOptions = {},
): string[] {
  const kept = (own: NewMessage) => ({
    ...own,
    partitionKey: own.partitionKey ?? ((keepKey && own.partitionID == null && delivery.partitionKey) || undefined),
    priority: own.priority ?? (keepPriority ? delivery.priority : undefined),
  });
  return messageTexts(messages, kept);
}
