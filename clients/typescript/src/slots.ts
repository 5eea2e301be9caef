/**
 * Limits how many requests a client has on their way, and so how many connections it opens.
 *
 * - The further requests of a topic wait in the order of their arrival.
 * - A free slot goes to the waiting topic that has the fewest. Otherwise the slow requests to a shard that is down
 *   would keep all slots, and the topics of the other shards would fail too.
 * - A call holds its slot for one request, and not for the pause before a retry, so calls to a full topic don't keep
 *   the others out.
 */

import { performance, setImmediate } from "./clock.js";
import { onAbort, timeoutAt } from "./waiting.js";
import { process } from "./worker/runtime.js";

interface Waiter {
  until: number;
  /** This is undefined once the waiter has given up. */
  end?: (hasSlot: boolean) => void;
  next?: Waiter;
}

interface Line {
  first: Waiter;
  last: Waiter;
}

/** Returns the topic in a request's path. All other requests count as one topic, whose name is empty. */
export function topicOf(path: string): string {
  return /^\/v1\/topics\/([^/?]+)/.exec(path)?.[1] ?? "";
}

export class Slots {
  readonly size: number;
  #freeCount: number;
  /** The number of slots of each topic that has some. */
  readonly #counts = new Map<string, number>();
  /** The waiters of each topic that has some. The topic whose last turn is longest ago comes first. */
  readonly #lines = new Map<string, Line>();

  constructor(size: number) {
    this.size = size;
    this.#freeCount = size;
  }

  /** Takes a slot if one is free. None is free while anybody waits. */
  tryTake(topic = ""): boolean {
    if (this.#freeCount === 0) return false;
    this.#freeCount--;
    this.#count(topic, 1);
    return true;
  }

  /** Waits for a slot after `tryTake` has failed. Returns false if the monotonic time or the signal comes first. */
  wait(topic: string, until: number, signal?: AbortSignal): Promise<boolean> {
    return new Promise((resolve) => {
      const end = (hasSlot: boolean) => {
        waiter.end = undefined;
        cancel();
        forget();
        resolve(hasSlot);
      };
      const waiter: Waiter = { until, end };
      const cancel = timeoutAt(until, () => end(false));
      const forget = onAbort(signal, () => end(false));
      const line = this.#lines.get(topic);
      if (line) line.last.next = waiter;
      this.#lines.set(topic, { first: line?.first ?? waiter, last: waiter });
    });
  }

  /** Ends every wait for this topic, without a slot. */
  dismiss(topic: string): void {
    for (let waiter = this.#lines.get(topic)?.first; waiter; waiter = waiter.next) waiter.end?.(false);
    this.#lines.delete(topic);
  }

  release(topic = ""): void {
    this.#count(topic, -1);
    // undici reuses a connection only in the next turn of the loop, and would now open another. Other runtimes must not
    // wait, since some, such as Cloudflare's, drop the timers of a request that has ended.
    if (process?.versions?.undici) setImmediate(() => this.#passOn());
    else this.#passOn();
  }

  #count(topic: string, change: number): void {
    const count = (this.#counts.get(topic) ?? 0) + change;
    if (count > 0) this.#counts.set(topic, count);
    else this.#counts.delete(topic);
  }

  #passOn(): void {
    for (let next = this.#nextLine(); next; next = this.#nextLine()) {
      const [topic, { first, last }] = next;
      let waiter: Waiter | undefined = first;
      // The timer of a waiter whose time is over may be late. Its request could only end with an unknown outcome.
      while (waiter && (!waiter.end || waiter.until <= performance.now())) waiter = waiter.next;
      this.#lines.delete(topic);
      if (waiter?.next) this.#lines.set(topic, { first: waiter.next, last });
      if (waiter?.end) {
        this.#count(topic, 1);
        waiter.end(true);
        return;
      }
    }
    this.#freeCount++;
  }

  /** Returns the first of the waiting topics that have the fewest slots, with its line. */
  #nextLine(): [string, Line] | undefined {
    let next: [string, Line] | undefined;
    let fewest = Number.POSITIVE_INFINITY;
    for (const entry of this.#lines) {
      const count = this.#counts.get(entry[0]) ?? 0;
      if (count === 0) return entry;
      if (count < fewest) {
        next = entry;
        fewest = count;
      }
    }
    return next;
  }
}
