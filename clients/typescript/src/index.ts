export { Client, type ClientOptions } from "./client.js";
export type { Duration } from "./durations.js";
export { BatchError, FalconQError, ProxyError, UnknownOutcome, Unreachable } from "./errors.js";
export { type HandlerOptions, Handlers } from "./handlers.js";
export { JobError, JobFailed, JobUnknown, NoResult, WaitTimeout } from "./jobs.js";
export { CREATE_OUTBOX_SCHEMA, type OutboxOptions, type OutboxRow, outboxRow } from "./outbox.js";
export { type AskOptions, Question, type QuestionOptions } from "./question.js";
export { Queue, type QueueMessageOptions, type QueueOptions } from "./queue.js";
export type { StandardSchema } from "./schema.js";
export type * from "./types.js";
export { Cancelled, type Delay, Postpone, type PostponeOptions, RejectMessage, RetryLater } from "./worker/outcomes.js";
export type {
  BatchHandler,
  BatchHandlerOptions,
  BatchResults,
  FinalJobOptions,
  ForwardOptions,
  Handler,
  Job,
  RunOptions,
  WorkerOptions,
} from "./worker/types.js";
export type { Worker } from "./worker/worker.js";
