/** Keeps handlers that block the event loop from starting back to back, which would hold up every request. */

import { performance } from "../clock.js";
import { nextTurn } from "../waiting.js";

/** Handlers start in the same turn of the event loop for this long. */
const TURN_MS = 2;
/** A request takes several turns. After a turn of this length, the next handler waits until the requests are done. */
const BLOCKED_MS = 50;

export class Pacer {
  readonly #flush: () => Promise<void>;
  readonly #options: { readonly leaseMs: number };
  #turn: { startedAt: number; ended: Promise<void> } | undefined;

  constructor(options: { readonly leaseMs: number }, flush: () => Promise<void>) {
    this.#flush = flush;
    this.#options = options;
  }

  /** Returns nothing if a handler may start now. Otherwise the caller waits for the promise, and asks again. */
  hold(): Promise<void> | undefined {
    const now = performance.now();
    this.#turn ??= { startedAt: now, ended: this.#end(now) };
    return now - this.#turn.startedAt > TURN_MS ? this.#turn.ended : undefined;
  }

  async #end(startedAt: number): Promise<void> {
    await nextTurn();
    if (performance.now() - startedAt > Math.min(BLOCKED_MS, this.#options.leaseMs / 40)) await this.#flush();
    this.#turn = undefined;
  }
}
