/**
 * Makes sure that the topic of a `Queue` exists as a work queue, and remembers its settings.
 *
 * - A topic that exists is never changed.
 * - A refusal is no error, because in production the topic file and `topic_defaults` decide. The request that follows
 *   reports whatever matters to it.
 * - Calls look a topic up one at a time, so a burst of publishes makes one lookup.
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
    const deadline = performance.now() + milliseconds(options.timeoutMs ?? this.#transport.timeoutMs);
    const timeLeft = () => Math.max(Math.ceil(deadline - performance.now()), 1);
    const entry = this.#entries.get(name) ?? { until: 0, turn: new Bound(1) };
    this.#entries.set(name, entry);
    if (performance.now() >= entry.until) {
      signal?.throwIfAborted();
      if (!entry.turn.tryTake(name) && !(await entry.turn.wait(name, deadline, signal))) {
        signal?.throwIfAborted();
        throw new Unreachable(`topic ${name} could not be looked up in time, so nothing was sent to it`);
      }
      try {
        const ask = (call: Call) => this.#transport.ask({ ...call, signal, bound, timeoutMs: timeLeft() });
        if (performance.now() >= entry.until) {
          entry.topic = await foundOrCreated(name, ask).catch((error) => ignoreRefusal(name, error));
          entry.until = performance.now() + (entry.topic ? VALID_MS.known : VALID_MS.unknown);
        }
      } finally {
        entry.turn.release(name);
      }
    }
    return { topic: entry.topic, timeoutMs: timeLeft() };
  }
}

async function foundOrCreated(name: string, ask: (call: Call) => Promise<{ body: unknown }>): Promise<Topic> {
  const path = `/v1/topics/${segment(name)}`;
  const read = () => ask({ path: `${path}?consistency=linearizable` });
  const create = () => ask({ path, method: "PUT", json: '{"workQueue":true}', headers: { "If-None-Match": "*" } });
  const { body } = await read()
    .catch((error) => (hasCode(error, "topic_not_found") ? create() : Promise.reject(error)))
    // Somebody else has just created it, or else an earlier try of this call.
    .catch((error) => (hasCode(refusalOf(error), "precondition_failed") ? read() : Promise.reject(error)));
  return body as Topic;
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
