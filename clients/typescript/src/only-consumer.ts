/**
 * Finds the consumer that a worker or a call means if it names none.
 *
 * That is the topic's only consumer. Among several it is the one named `default`, and without that the caller must
 * choose. If the topic has none yet, a worker creates `default`, so those that start together end up with the same.
 */

import { query, segment } from "./encoding.js";
import { FalconQError } from "./errors.js";
import type { Call, Transport } from "./transport.js";

export const DEFAULT_CONSUMER = "default";
/** Stands for the only consumer in a path. */
export const UNNAMED = "-";
const SHOWN_NAMES_MAX = 10;

/**
 * Returns the consumer, or nothing if the topic has none yet. It throws `topic_not_found` if there is no topic.
 *
 * The reads are linearizable, since a node that lags would make a worker create a second consumer.
 */
export async function findConsumer(
  transport: Transport,
  topic: string,
  { timeoutMs, signal }: Pick<Call, "timeoutMs" | "signal">,
): Promise<string | undefined> {
  const read = async (rest: string, max?: number) => {
    const path = `/v1/topics/${segment(topic)}/consumers${rest}${query({ max, consistency: "linearizable" })}`;
    return (await transport.ask({ path, timeoutMs, signal })).body;
  };
  const page = await read("", SHOWN_NAMES_MAX + 1).catch((cause) => {
    if (!hasCode(cause, "forbidden")) throw cause;
    // A token with only the role `manage` may not list consumers, so the node must choose.
    return { consumers: [{ consumer: UNNAMED }] };
  });
  const names = (page as { consumers: { consumer: string }[] }).consumers.map(({ consumer }) => consumer);
  if (names.length < 2) return names[0];
  if (names.includes(DEFAULT_CONSUMER)) return DEFAULT_CONSUMER;
  const hasMore = names.length > SHOWN_NAMES_MAX;
  const orNone = (error: unknown) => (hasCode(error, "consumer_not_found") ? undefined : Promise.reject(error));
  if (hasMore && (await read(`/${DEFAULT_CONSUMER}`).catch(orNone))) return DEFAULT_CONSUMER;
  const shown = names.slice(0, SHOWN_NAMES_MAX).join(", ") + (hasMore ? ", …" : "");
  const message = `topic ${topic} has several consumers; name one of ${shown}`;
  throw new FalconQError("bad_request", message, { status: 400, details: { consumers: names } });
}

export function hasCode(error: unknown, code: string): error is FalconQError {
  return error instanceof FalconQError && error.code === code;
}
