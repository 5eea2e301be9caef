/**
 * Limits how many requests a client has on their way, and so how many connections it opens.
 *
 * Further requests wait in the order of their arrival. A call holds its place for one request, and not for the pause
 * before a retry, so calls to a full topic don't keep the others out.
 */

import { performance, setImmediate } from "./clock.js";
import { onAbort, timeoutAt } from "./waiting.js";
import { process } from "./worker/runtime.js";

interface Waiter {
  until: number;
  /** This is undefined once the waiter has given up. */
  admit?: () => void;
  next?: Waiter;
}

export class Bound {
  readonly size: number;
  #freeCount: number;
  #first: Waiter | undefined;
  #last: Waiter | undefined;

  constructor(size: number) {
    this.size = size;
    this.#freeCount = size;
  }

  /** Takes a place if one is free. None is free while anybody waits. */
  tryTake(): boolean {
    if (this.#freeCount === 0) return false;
    this.#freeCount--;
    return true;
  }

  /** Waits for a place after `tryTake` has failed. Returns false if the monotonic time or the signal comes first. */
  wait(until: number, signal?: AbortSignal): Promise<boolean> {
    return new Promise((resolve) => {
      const end = (hasPlace: boolean) => {
        waiter.admit = undefined;
        cancel();
        forget();
        resolve(hasPlace);
      };
      const waiter: Waiter = { until, admit: () => end(true) };
      const cancel = timeoutAt(until, () => end(false));
      const forget = onAbort(signal, () => end(false));
      if (this.#last) this.#last.next = waiter;
      this.#first ??= waiter;
      this.#last = waiter;
    });
  }

  release(): void {
    // undici reuses a connection only in the next turn of the loop, and would now open another. Other runtimes must not
    // wait, since some, such as Cloudflare's, drop the timers of a request that has ended.
    if (process?.versions?.undici) setImmediate(() => this.#passOn());
    else this.#passOn();
  }

  #passOn(): void {
    let waiter = this.#first;
    // The timer of a waiter whose time is over may be late. Its request could only end with an unknown outcome.
    while (waiter && (!waiter.admit || waiter.until <= performance.now())) waiter = waiter.next;
    this.#first = waiter?.next;
    if (!this.#first) this.#last = undefined;
    if (waiter?.admit) waiter.admit();
    else this.#freeCount++;
  }
}
