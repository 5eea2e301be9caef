/**
 * Finds the consumer of a worker that names none, before its first pull and after its topic was deleted.
 *
 * The worker waits while its topic is missing. A pull would create the default consumer beside the one that comes with
 * the topic, as that of an SQS queue or of a declaration does. Only the worker of a `Queue` starts without its topic,
 * because its first pull creates that.
 */

import { describe, FalconQError, isTransient } from "../errors.js";
import { chooseForWorker, DEFAULT_CONSUMER, hasCode, ownConsumer } from "../only-consumer.js";
import type { Logger } from "../types.js";
import { sleep } from "../waiting.js";
import { PAUSE_MS } from "./leases.js";
import type { Source } from "./types.js";

/** How often a worker looks for a topic that is missing. */
const LOOK_MS = 500;
/** A declaration creates its consumers just after their topics, so a topic that appears gets this many more looks. */
const LOOKS_FOR_CONSUMER = 6;
/** The first lookup is short, so that a wrong address is logged soon. */
const TIMEOUT_MS = { first: 2000, later: 10_000 };

/** The options of a `Queue`'s worker have an `OfQueue` under this key, which all copies of this package share. */
export const OF_QUEUE: unique symbol = Symbol.for("falconq-cluster.ofQueue");

/**
 * Waits for the topic, and returns the worker's consumer. `wasMissing` says that a pull has just found no topic.
 * It returns nothing if the signal is aborted first, or if a drain finds no topic.
 */
export async function consumerOf(
  source: Source,
  {
    isDrain,
    wasMissing,
    logger,
    signal,
  }: { isDrain: boolean; wasMissing: boolean; logger: Logger; signal: AbortSignal },
): Promise<string | undefined> {
  const { topic } = source;
  if (wasMissing) await sleep(LOOK_MS, signal);
  else if (source.consumer !== undefined) return source.consumer;
  let hasWarned = wasMissing;
  let looksLeft = wasMissing ? LOOKS_FOR_CONSUMER : 0;
  for (let timeoutMs = TIMEOUT_MS.first; !signal.aborted; timeoutMs = TIMEOUT_MS.later) {
    try {
      const names = await source.consumerNames({ timeoutMs, signal });
      const hasOwn = source.consumer === undefined ? ownConsumer(names) !== undefined : names.includes(source.consumer);
      if (hasOwn || looksLeft-- === 0) return source.consumer ?? chooseForWorker(topic, names);
      await sleep(LOOK_MS, signal);
    } catch (error) {
      if (signal.aborted) break;
      if (hasCode(error, "topic_not_found")) {
        if ((source.wantsWorkQueue || source.needsLog) && !wasMissing) return DEFAULT_CONSUMER;
        if (!hasWarned) logger.warn(`The topic ${topic} does not exist. Its worker gets no job until it does.`);
        hasWarned = true;
        looksLeft = LOOKS_FOR_CONSUMER;
        if (isDrain) break;
        await sleep(LOOK_MS, signal);
      } else if (isTransient(error)) {
        logger.warn(`The consumer of ${topic} could not be looked up, and that will be retried: ${describe(error)}`);
        await sleep(PAUSE_MS, signal);
      } else throw error;
    }
  }
  return undefined;
}

/** Returns the error of a worker that names no consumer, and whose pull may not create one. */
export function noConsumer(topic: string, cause: FalconQError): FalconQError {
  const text = `topic ${topic} has no consumer for this worker, and its autoCreateConsumers is false`;
  const advice = `create one, as with \`falconq consumer set ${topic}\``;
  return new FalconQError(cause.code, `${text}; ${advice}`, { status: cause.status, cause });
}
