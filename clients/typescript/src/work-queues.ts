/**
 * Makes sure that the topic of a `Queue` exists as a work queue, and remembers its settings.
 *
 * - A topic that exists is not changed, unless it has taken the place of the work queue that the last lookup found. After
 *   a deletion or a restore, a publish that relied on that lookup has created it as an ordinary topic.
 * - A refusal is no error, because in production the topic file and `topic_defaults` decide. The request that follows
 *   reports whatever matters to it.
 * - Calls look a topic up one at a time, and all go on together once one has succeeded.
 */

import { Bound } from "./bound.js";
import { performance } from "./clock.js";
import { milliseconds, type WithUnits } from "./durations.js";
import { segment } from "./encoding.js";
import { FalconQError, UnknownOutcome, Unreachable } from "./errors.js";
import { hasCode } from "./only-consumer.js";
import type { Call, Transport } from "./transport.js";
import type { CallOptions, Topic } from "./types.js";

/** How long a lookup is relied on: if it has found the topic, and if that was missing or could not be read. */
const VALID_MS = { known: 60_000, unknown: 5000 };
const TIMEOUT_STEPS = 20;

/** The key of a client's `WorkQueues`. A program may have several copies of this package, which all share it. */
export const WORK_QUEUES: unique symbol = Symbol.for("falconq-cluster.workQueues");
/** The options of a worker or a forward have this key if their topic is that of a `Queue`. */
export const OF_QUEUE: unique symbol = Symbol.for("falconq-cluster.ofQueue");

export interface Ensured {
  /** This is undefined if the topic is missing or can't be read. */
  topic: Topic | undefined;
  /** What is left of the call's timeout. */
  timeoutMs: number;
}

interface Entry {
  topic?: Topic | undefined;
  until: number;
  turn: Bound;
}

export class WorkQueues {
  readonly #transport: Transport;
  readonly #entries = new Map<string, Entry>();

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Creates the topic if it is missing and the token may. It throws only transient errors, and a signal's reason. */
  async ensure(name: string, options: WithUnits<CallOptions> & Pick<Call, "bound">): Promise<Ensured> {
    const { signal, bound } = options;
    const timeoutMs = milliseconds(options.timeoutMs ?? this.#transport.timeoutMs);
    const entry = this.#entries.get(name) ?? { until: 0, turn: new Bound(1) };
    this.#entries.set(name, entry);
    const isKnown = () => performance.now() < entry.until;
    if (isKnown()) return { topic: entry.topic, timeoutMs };
    const deadline = performance.now() + timeoutMs;
    const timeLeft = () => Math.max(Math.ceil(deadline - performance.now()), 1);
    signal?.throwIfAborted();
    if (entry.turn.tryTake(name) || (await entry.turn.wait(name, deadline, signal))) {
      try {
        const ask = (call: Call) => this.#transport.ask({ ...call, signal, bound, timeoutMs: timeLeft() });
        entry.topic = await foundOrCreated(name, entry.topic, ask).catch((error) => ignoreRefusal(name, error));
        entry.until = performance.now() + (entry.topic ? VALID_MS.known : VALID_MS.unknown);
        entry.turn.dismiss(name);
      } finally {
        entry.turn.release(name);
      }
    } else if (!isKnown()) {
      signal?.throwIfAborted();
      throw new Unreachable(`topic ${name} could not be looked up in time, so nothing was sent to it`);
    }
    // Only publishes with equal timeouts share a request, so the rest is rounded down to whole steps.
    const stepMs = timeoutMs / TIMEOUT_STEPS;
    return { topic: entry.topic, timeoutMs: Math.floor(Math.floor(timeLeft() / stepMs) * stepMs) || timeLeft() };
  }
}

async function foundOrCreated(
  name: string,
  last: Topic | undefined,
  ask: (call: Call) => Promise<{ body: unknown }>,
): Promise<Topic> {
  const path = `/v1/topics/${segment(name)}`;
  const read = () => ask({ path: `${path}?consistency=linearizable` });
  const declare = { path, method: "PUT", json: '{"workQueue":true}' } as const;
  const create = () => ask({ ...declare, headers: { "If-None-Match": "*" } });
  const { body } = await read()
    .catch((error) => (hasCode(error, "topic_not_found") ? create() : Promise.reject(error)))
    // Somebody else has just created it, or else an earlier try of this call.
    .catch((error) => (hasCode(refusalOf(error), "precondition_failed") ? read() : Promise.reject(error)));
  const found = body as Topic;
  const isReplaced = last?.workQueue && !found.workQueue && found.createdAt !== last.createdAt;
  return isReplaced ? ((await ask(declare)).body as Topic) : found;
}

function refusalOf(error: unknown): unknown {
  return error instanceof UnknownOutcome ? error.cause : error;
}

function ignoreRefusal(name: string, error: unknown): undefined {
  // The caller would take an unknown outcome for that of its message.
  if (error instanceof UnknownOutcome) {
    throw new Unreachable(`topic ${name} could not be created in time, so nothing was sent to it`, { cause: error });
  }
  if (!(error instanceof FalconQError) || error.retryable) throw error;
  return undefined;
}
