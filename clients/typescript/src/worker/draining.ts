/**
 * Lets a drain end although some of its jobs find no room.
 *
 * Such a job counts no failure, so it could return for ever. A drain therefore postpones it twice as long each time, until
 * a pull is empty. It runs the job again only after another has succeeded, which may have freed room.
 */

import { REDELIVERY_MS_MAX } from "./outcomes.js";

export const NO_ROOM_MS = 1000;

/** The jobs that have found no room during one drain. `succeededCount` is the number of its successes so far. */
export class RefusedJobs {
  readonly #jobs = new Map<string, { delayMs: number; succeededCount: number }>();

  /** Records a postponement of this job, and returns its delay. */
  nextDelayMs(id: string, succeededCount: number): number {
    const last = this.#jobs.get(id);
    const delayMs = last ? Math.min(2 * last.delayMs, REDELIVERY_MS_MAX) : NO_ROOM_MS;
    this.#jobs.set(id, { delayMs, succeededCount });
    return delayMs;
  }

  mustWait(id: string, succeededCount: number): boolean {
    return this.#jobs.get(id)?.succeededCount === succeededCount;
  }
}
