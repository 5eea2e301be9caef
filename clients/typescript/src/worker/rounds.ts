/**
 * Drains several queues, whose handlers may publish to each other. `rounds.py` in Python has the same rules.
 *
 * - Each round lists the queues by their names, and drains only those that store a job.
 * - The drain ends after a round without a delivery, once the cluster has started the jobs that flows make due. Postponed
 *   jobs could return for ever, so it also ends after `STALE_ROUNDS_MAX` rounds in a row in which no job was new or has
 *   succeeded.
 * - If there is no job at all, it visits the queues that the list lacks. That shows a wrong token or a missing topic.
 */

import type { Client } from "../client.js";
import { performance } from "../clock.js";
import { hasCode } from "../only-consumer.js";
import type { Topic } from "../types.js";
import { sleep } from "../waiting.js";
import type { Worker } from "./worker.js";

/** The key of the client's method that asks for due flows. All copies of this package share it. */
export const HAS_DUE_FLOWS: unique symbol = Symbol.for("falconq-cluster.hasDueFlows");

const STALE_ROUNDS_MAX = 2;
/** A drain looks this often whether a job that is about to start has started. */
const LOOK_MS = 20;
/** It looks at most this long after its last job. A notice can stay due for longer, as when its topic is full. */
const DUE_MS_MAX = 10_000;
/** So many of the longest names fit into a request line. */
const NAMES_MAX = 32;

/** Returns how many jobs have succeeded. The handlers add a name for each of their jobs to `delivered`. */
export async function drainInRounds(
  client: Client,
  workers: Worker[],
  delivered: string[],
  signal?: AbortSignal,
): Promise<number> {
  const seen = new Set<string>();
  let total = 0;
  let staleCount = 0;
  let deadline = performance.now() + DUE_MS_MAX;
  let isLastRound = false;
  while (staleCount < STALE_ROUNDS_MAX) {
    const found = await topicsOf(client, workers, signal);
    let chosen = workers.filter(({ topic }) => storesJob(found.get(topic)));
    if (chosen.length === 0 && seen.size === 0) chosen = workers.filter(({ topic }) => !found.has(topic));
    const before = { total, seenCount: seen.size };
    for (const worker of chosen) total += await worker.drain({ signal });
    if (delivered.length > 0) {
      for (const job of delivered.splice(0)) seen.add(job);
      staleCount = total === before.total && seen.size === before.seenCount ? staleCount + 1 : 0;
      deadline = performance.now() + DUE_MS_MAX;
      isLastRound = false;
      continue;
    }
    const withFlows = [...found.values()].filter(({ stored }) => stored.outcomeBytes > 0).map(({ topic }) => topic);
    if (isLastRound || withFlows.length === 0) break;
    await waitForDueFlows(client, withFlows, deadline, signal);
    isLastRound = true;
  }
  return total;
}

function storesJob(topic: Topic | undefined): boolean {
  return topic !== undefined && topic.stored.messages + topic.stored.delayed > 0;
}

/** Returns each worker's topic, unless it is missing or the token may not see it. An abort is no error. */
async function topicsOf(client: Client, workers: Worker[], signal?: AbortSignal): Promise<Map<string, Topic>> {
  const found = new Map<string, Topic>();
  try {
    for (let first = 0; first < workers.length; first += NAMES_MAX) {
      const names = workers.slice(first, first + NAMES_MAX).map(({ topic }) => topic);
      for await (const each of client.topics({ names, signal })) found.set(each.topic, each);
    }
  } catch (error) {
    if (!signal?.aborted) throw error;
  }
  return found;
}

/** Waits until none of these topics has had a due flow since the last wait, as one may make another due. */
async function waitForDueFlows(client: Client, names: string[], deadline: number, signal?: AbortSignal): Promise<void> {
  let unchecked = [...names];
  while (unchecked.length > 0 && performance.now() < deadline && !signal?.aborted) {
    if (await hasDueFlows(client, unchecked.pop() as string, signal)) {
      await sleep(LOOK_MS, signal);
      unchecked = [...names];
    }
  }
}

async function hasDueFlows(client: Client, topic: string, signal?: AbortSignal): Promise<boolean> {
  try {
    return await client[HAS_DUE_FLOWS](topic, { signal });
  } catch (error) {
    if (signal?.aborted || hasCode(error, "forbidden") || hasCode(error, "topic_not_found")) return false;
    throw error;
  }
}
