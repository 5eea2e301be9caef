/**
 * Drains several queues, whose handlers may publish to each other. `rounds.py` in Python has the same rules.
 *
 * - Each round lists the queues by their names, and drains only those that store a job.
 * - The drain ends after a round without a delivery. Postponed jobs could return for ever, so it also ends after
 *   `STALE_ROUNDS_MAX` rounds in a row in which no job was new or has succeeded.
 * - If there is no job at all, it visits the queues that the list lacks. That shows a wrong token or a missing topic.
 */

import type { Client } from "../client.js";
import type { Worker } from "./worker.js";

const STALE_ROUNDS_MAX = 2;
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
  for (let staleCount = 0; staleCount < STALE_ROUNDS_MAX;) {
    const counts = await jobCounts(client, workers, signal);
    let chosen = workers.filter(({ topic }) => counts.get(topic));
    if (chosen.length === 0 && seen.size === 0) chosen = workers.filter(({ topic }) => !counts.has(topic));
    const before = { total, seenCount: seen.size };
    for (const worker of chosen) total += await worker.drain({ signal });
    if (delivered.length === 0) break;
    for (const job of delivered.splice(0)) seen.add(job);
    staleCount = total === before.total && seen.size === before.seenCount ? staleCount + 1 : 0;
  }
  return total;
}

/** Returns how many messages each worker's topic stores. An abort ends a drain without an error. */
async function jobCounts(client: Client, workers: Worker[], signal?: AbortSignal): Promise<Map<string, number>> {
  const counts = new Map<string, number>();
  try {
    for (let first = 0; first < workers.length; first += NAMES_MAX) {
      const names = workers.slice(first, first + NAMES_MAX).map(({ topic }) => topic);
      for await (const { topic, stored } of client.topics({ names, signal })) {
        counts.set(topic, stored.messages + stored.delayed);
      }
    }
  } catch (error) {
    if (!signal?.aborted) throw error;
  }
  return counts;
}
