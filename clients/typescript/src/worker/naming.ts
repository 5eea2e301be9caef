/**
 * Finds the consumer of a worker that names none, and creates the topic of a `Queue`, before the first pull.
 *
 * The worker waits while its topic is missing. A pull would create the default consumer beside the one that comes with
 * the topic, as that of an SQS queue or of a declaration does.
 */

import { describe, FalconQError, isTransient } from "../errors.js";
import { DEFAULT_CONSUMER, hasCode } from "../only-consumer.js";
import type { Logger, Topic } from "../types.js";
import { sleep } from "../waiting.js";
import { PAUSE_MS } from "./leases.js";
import type { Source } from "./types.js";

/** How often a worker looks for a topic that is missing. */
const LOOK_MS = 500;
/** A declaration creates its consumers just after their topics, so a topic that appears gets this many more looks. */
const LOOKS_FOR_CONSUMER = 6;
/** The first lookup is short, so that a wrong address is logged soon. */
const TIMEOUT_MS = { first: 2000, later: 10_000 };

/** For the worker of a `Queue`, tries until the cluster responds, and returns the topic unless it is missing. */
export async function ensureQueue(
  { topic: name, ensureQueue }: Source,
  { logger, signal }: { logger: Logger; signal: AbortSignal },
): Promise<Topic | undefined> {
  for (let timeoutMs = TIMEOUT_MS.first; ensureQueue && !signal.aborted; timeoutMs = TIMEOUT_MS.later) {
    try {
      return (await ensureQueue({ timeoutMs, signal })).topic;
    } catch (error) {
      if (signal.aborted) break;
      if (!isTransient(error)) throw error;
      logger.warn(`The topic ${name} could not be looked up, and that will be retried: ${describe(error)}`);
      await sleep(PAUSE_MS, signal);
    }
  }
  return undefined;
}

/** Returns what is wrong with the topic that `ensureQueue` has found, or nothing if it is a work queue. */
export function warningOfQueue(name: string, topic: Topic | undefined): string | undefined {
  if (!topic) {
    return `This worker's token can neither find nor create the topic ${name}. If it is missing, declare it in your topic file.`;
  }
  const advice = `Run \`falconq topic set ${name} workQueue=true\`.`;
  return topic.workQueue ? undefined : `The topic ${name} is no work queue, so it may drop unfinished jobs. ${advice}`;
}

/** Returns nothing if the signal is aborted first, or if a drain finds no topic. */
export async function consumerOf(
  source: Source,
  { isDrain, logger, signal }: { isDrain: boolean; logger: Logger; signal: AbortSignal },
): Promise<string | undefined> {
  const { topic } = source;
  let hasWarned = source.ensureQueue !== undefined; // The worker of a queue has a warning of its own.
  let looksLeft = 0;
  for (let timeoutMs = TIMEOUT_MS.first; !signal.aborted; timeoutMs = TIMEOUT_MS.later) {
    try {
      const found = await source.findConsumer({ timeoutMs, signal });
      if (found !== undefined || looksLeft-- === 0) return found ?? DEFAULT_CONSUMER;
      await sleep(LOOK_MS, signal);
    } catch (error) {
      if (signal.aborted) break;
      if (hasCode(error, "topic_not_found")) {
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
