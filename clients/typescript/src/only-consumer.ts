/**
 * Finds the consumer that a worker or a call means if it names none.
 *
 * A call means the topic's only consumer. Among several it is the one named `default`, and without that the caller must
 * choose. A worker or a pull means `default`. It never stands in for a consumer that happened to be there first, because
 * it would take another application's messages.
 */

import { query, segment } from "./encoding.js";
import { FalconQError } from "./errors.js";
import type { Call, Transport } from "./transport.js";

export const DEFAULT_CONSUMER = "default";
/** Stands for the only consumer in a path. */
export const UNNAMED = "-";
/** The consumer of an SQS queue's receivers. */
const SQS_CONSUMER = "sqs";
const SHOWN_NAMES_MAX = 10;

/**
 * Returns enough of the topic's consumers to choose one. It throws `topic_not_found` if there is no topic.
 *
 * The reads are linearizable, since a node that lags would make a worker create a second consumer.
 */
export async function consumerNames(
  transport: Transport,
  topic: string,
  { timeoutMs, signal }: Pick<Call, "timeoutMs" | "signal">,
): Promise<string[]> {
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
  if (names.length <= SHOWN_NAMES_MAX || names.includes(DEFAULT_CONSUMER)) return names;
  const orNone = (error: unknown) => (hasCode(error, "consumer_not_found") ? undefined : Promise.reject(error));
  const hasDefault = await read(`/${DEFAULT_CONSUMER}`).catch(orNone);
  return hasDefault ? [...names, DEFAULT_CONSUMER] : names;
}

/** Returns the consumer that a call means, or nothing if the topic has none yet. It throws if that is not clear. */
export function choose(topic: string, names: string[]): string | undefined {
  if (names.length < 2) return names[0];
  if (names.includes(DEFAULT_CONSUMER)) return DEFAULT_CONSUMER;
  throw refusal(`topic ${topic} has several consumers; name one of ${listed(names)}`, names);
}

/** Returns the existing consumer that a worker without a name may use, if there is one. */
export function ownConsumer(names: string[]): string | undefined {
  if (names.includes(DEFAULT_CONSUMER)) return DEFAULT_CONSUMER;
  return names.length === 1 ? names.find((name) => name === SQS_CONSUMER || name === UNNAMED) : undefined;
}

/** Returns the consumer of a worker that names none, which may not exist yet. It throws if there are only others. */
export function chooseForWorker(topic: string, names: string[]): string {
  const consumer = names.length === 0 ? DEFAULT_CONSUMER : ownConsumer(names);
  if (consumer !== undefined) return consumer;
  const why = `a worker without a name is the consumer ${DEFAULT_CONSUMER}, which topic ${topic} does not have`;
  const command = `falconq consumer set ${topic} ${DEFAULT_CONSUMER}`;
  const advice = `name one of ${listed(names)} to share its messages, or run \`${command}\` to get your own`;
  throw refusal(`${why}; ${advice}`, names);
}

function listed(names: string[]): string {
  const shown = names.slice(0, SHOWN_NAMES_MAX).join(", ");
  return names.length > SHOWN_NAMES_MAX ? `${shown}, …` : shown;
}

function refusal(message: string, consumers: string[]): FalconQError {
  return new FalconQError("bad_request", message, { status: 400, details: { consumers } });
}

export function hasCode(error: unknown, code: string): error is FalconQError {
  return error instanceof FalconQError && error.code === code;
}
