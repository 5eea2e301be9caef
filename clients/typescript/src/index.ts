export { Client, type ClientOptions } from "./client.js";
export { BatchError, FalconQError, ProxyError, UnknownOutcome, Unreachable } from "./errors.js";
export { Postpone, RejectMessage, RetryLater } from "./outcomes.js";
export type * from "./types.js";
export type { Handler, Job, Worker, WorkerOptions } from "./worker.js";
