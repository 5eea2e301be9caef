/**
 * Decides when a request leaves a node that has fallen silent.
 *
 * A slow response alone is no reason to leave, since a second request would add to an overload. So the client asks for
 * `/livez` on another connection, which a node answers without its disk or its leader.
 *
 * - When a request and its node have both been quiet for a while, the address is probed. All requests share that check.
 * - A request leaves if the probe stays silent, while another address or another node at this address responds.
 * - Behind a load balancer, `fetch` does not tell which node has a request. So each node that has responded there must
 *   respond again. If the probes reach only the others, that proves nothing: a balancer that counts connections avoids
 *   exactly the node at which a request waits.
 * - A connection can die alone, as when a NAT forgets it. So a read, or a publish with its idempotency key, is sent once
 *   more if it is overdue at an address that responds. A pull or a settlement is not, because it might overtake itself.
 * - All times grow with the delays that the address has recently shown. A node with many clients asks those that
 *   wait to probe less often.
 * - A probe that has waited for a connection of the program's pool is no evidence against a node.
 * - A request that is not safe to repeat never leaves.
 *
 * `falconq_cluster/client/connections/silence.py` has the same rules, but knows which node each connection leads to.
 */

import { clearTimeout, performance, setTimeout } from "./clock.js";
import type { Head } from "./exchange.js";
import { sendThroughPool } from "./pool.js";
import { timeoutAt, waitAtMost } from "./waiting.js";

/** The silence after which a node is probed. It is longer if the request waits, or if there is only one address. */
const QUIET_MS = { usual: 400, waiting: 600, sole: 1200 };
/** How long a probe may be silent. */
const PATIENCE_MS = 500;
/** A probe on a new TLS connection takes three round trips. */
const DELAYS_PER = { quiet: 1.5, patience: 3.5 };
/** The quiet time and the probe each take at most this part of a short timeout, which leaves half for another node. */
const TIMEOUT_SHARE = 0.25;
/** How often a request looks for the result of a check. */
const LOOK_MS = 100;
/** The time until an address is probed again after a probe that was of no use. */
const REST_MS = 1000;
const OVERDUE_MS = 2000;
/** The most probes that are sent at once. Each then has a connection of its own, and may reach another node. */
const SAMPLES_MAX = 16;
/** Other clients of the process share the pool of `fetch`, so it may have more connections than this one has used. */
const POOLED = { least: 8, most: 32 };
const MEMBERS_MAX = 64;
const NEVER = Number.NEGATIVE_INFINITY;

/** What a probe has met. A node that stops refuses connections while it ends its requests. */
export type Probed = "node" | "proxy" | "refused" | "silence" | "queued";
export type SendProbe = (headers: Record<string, string>, signal: AbortSignal) => Promise<Response>;

/** The signs of life of one address. The nodes that respond there are its members. */
export class Health {
  heardAt = NEVER;
  /** Whether nothing has come since a request ran out of time. Calls then prefer every other address. */
  isSilent = false;
  /** How late responses have recently been. It rises at once, and halves with each prompt response. */
  delayMs = 0;
  /** The same without probes, which need no disk. */
  responseMs = 0;
  /** When a member was last found to be silent. */
  lostAt = NEVER;
  /** The least time between probes for a request that waits, which a node with many clients has asked for. */
  probeEveryMs = 0;
  /** No request begins to probe before this time, because another is doing so or just has. */
  probeAt = NEVER;
  /** When each member has last responded. */
  readonly #members = new Map<string, number>();
  /** So many probes at once have reached all members. */
  #sampleCount = 1;
  #requestCount = 0;
  /** The most requests that were in progress together, each of which has left a connection in the pool. */
  #pooledCount = 0;
  /** Whether the last response to a request came much later than those before it. */
  #wasLate = false;
  /** The probe for which calls wait before they send their requests. */
  #awaited: Promise<void> | undefined;
  readonly #send: SendProbe;

  constructor(send: SendProbe) {
    this.#send = send;
  }

  /** Since when the most silent member has not responded. */
  get quietSince(): number {
    return Math.min(this.heardAt, ...this.#members.values());
  }

  /** Whether the address is silent, and not yet due for another probe. */
  get isResting(): boolean {
    return this.isSilent && (this.#awaited !== undefined || performance.now() < this.probeAt);
  }

  /** Counts a request that begins or ends. */
  count(change: 1 | -1): void {
    this.#requestCount += change;
    this.#pooledCount = Math.max(this.#pooledCount, this.#requestCount);
  }

  /** Records a response. One that came before the end of its wait only shows what the delay is at most. */
  heard({ headers }: Head, tookMs: number, waitMs: number, isProbe = false): void {
    // A relayed response names a node of another shard.
    const id = headers.has("FalconQ-Home") ? null : headers.get("FalconQ-Node");
    const member = `${headers.get("FalconQ-Shard")}/${id}`;
    if (!isProbe && tookMs >= waitMs) {
      this.responseMs = Math.max(tookMs - waitMs, this.responseMs / 2);
      const wasLate = this.#wasLate;
      this.#wasLate = tookMs - waitMs > this.patienceMs() / 2;
      // A single late response is no sign of life, because a node that keeps stalling gives one now and then.
      if (this.#wasLate && !wasLate && this.#members.has(member)) return;
    }
    this.heardAt = performance.now();
    this.isSilent = false;
    if (this.#members.size >= MEMBERS_MAX) this.#members.clear();
    if (id) this.#members.set(member, this.heardAt);
    if (tookMs < waitMs) {
      this.delayMs = Math.min(this.delayMs, Math.max(tookMs, this.delayMs / 2));
      return;
    }
    this.delayMs = Math.max(tookMs - waitMs, this.delayMs / 2);
  }

  fellSilent(): void {
    this.isSilent = true;
    this.probeAt = performance.now() + REST_MS;
  }

  /** Returns how long a probe may be silent. That grows on a slow link and in an overload. */
  patienceMs(leastMs = PATIENCE_MS): number {
    return Math.max(leastMs, DELAYS_PER.patience * this.delayMs);
  }

  async probe(patienceMs: number): Promise<Probed> {
    const attempt = new AbortController();
    const sentAt = performance.now();
    let cancel = () => {};
    let hasWaited: boolean | undefined; // This is undefined until the probe has a connection.
    const onSent = () => {
      hasWaited ??= this.heardAt > sentAt || performance.now() > sentAt + patienceMs / 2;
    };
    // A replacement of `fetch` may ignore the signal.
    const silence = new Promise<Probed>((resolve) => {
      cancel = timeoutAt(sentAt + patienceMs, () => resolve("silence"));
    });
    const ask = async (): Promise<Probed> => {
      const response = await sendThroughPool((headers) => this.#send(headers, attempt.signal), onSent, attempt.signal);
      await response.text();
      this.heard(response, performance.now() - sentAt, 0, true);
      this.probeEveryMs = Number(response.headers.get("Retry-After")) * 1000 || 0;
      return response.headers.has("FalconQ-Node") ? "node" : "proxy";
    };
    const failed = (error: unknown): Probed =>
      /^E(HOST|NET)UNREACH$/.test(Object(Object(error).cause).code) ? "silence" : "refused";
    const probed = await Promise.race([ask().catch(failed), silence]);
    cancel();
    if (probed === "silence") attempt.abort();
    return (hasWaited ?? probed === "silence") ? "queued" : probed;
  }

  /** Returns whether the address responds in time. Calls share one probe, and after a failure it rests. */
  async responds(patienceMs: number): Promise<boolean> {
    const since = performance.now();
    if (since >= this.probeAt) {
      this.#awaited ??= this.probe(patienceMs).then(() => {
        if (this.heardAt < since) this.probeAt = performance.now() + REST_MS;
        this.#awaited = undefined;
      });
    }
    if (this.#awaited !== undefined) await waitAtMost(patienceMs + LOOK_MS, this.#awaited);
    return this.heardAt >= since;
  }

  /** Lets the next check look for a member that has never responded. The pool may give a retry a connection to it. */
  expectUnknownMember(): void {
    this.#members.set("", NEVER);
  }

  /** Probes the address until all its members have responded, or one is known to be lost. It never throws. */
  async check(others: Health[], leastMs: number): Promise<void> {
    this.probeAt = Number.POSITIVE_INFINITY;
    const restMs = await this.#check(others, leastMs);
    this.probeAt = performance.now() + restMs;
  }

  async #check(others: Health[], leastMs: number): Promise<number> {
    const beganAt = performance.now();
    const patienceMs = this.patienceMs(leastMs);
    let hasHung = false;
    for (let count = this.#sampleCount; ;) {
      const probed = await Promise.all(Array.from({ length: count }, () => this.probe(patienceMs)));
      const isHeard = this.heardAt >= beganAt;
      if (isHeard && this.quietSince >= beganAt) {
        if (!hasHung) this.#sampleCount = count;
        return 0;
      }
      if (probed.includes("silence") && !isHeard) {
        if (await respondsElsewhere(others, this.patienceMs(leastMs / 2))) return this.#loseAll(beganAt);
        if (hasHung) return 0; // Nothing responds, so there is nowhere to go.
        // The pooled connections may have died together. A probe that hangs closes the one that it has taken.
        [count, hasHung, this.#pooledCount] = [
          Math.min(Math.max(this.#pooledCount, POOLED.least), POOLED.most),
          true,
          0,
        ];
        continue;
      }
      hasHung ||= probed.includes("silence");
      if (!probed.includes("node")) return REST_MS;
      if (hasHung) {
        [this.lostAt, this.#sampleCount] = [performance.now(), 1];
        return 0;
      }
      if (count >= SAMPLES_MAX || probed.includes("queued")) {
        // Later checks don't look for a member that the balancer avoids, or that a bounded pool may never reach.
        for (const [id, heardAt] of this.#members) if (heardAt < beganAt) this.#members.delete(id);
        this.#sampleCount = 1;
        return REST_MS;
      }
      count *= 2;
    }
  }

  #loseAll(beganAt: number): number {
    if (this.heardAt >= beganAt) return 0;
    this.isSilent = true;
    this.lostAt = performance.now();
    return REST_MS;
  }
}

/** Returns false if the client itself or its network is at fault, or if all nodes are overloaded. */
async function respondsElsewhere(others: Health[], patienceMs: number): Promise<boolean> {
  for (const other of [...others].sort((a, b) => Number(a.isSilent) - Number(b.isSilent))) {
    if (["node", "proxy"].includes(await other.probe(other.patienceMs(patienceMs)))) return true;
  }
  return false;
}

/** One request, as its watch sees it. */
export interface Watched {
  health: Health;
  /** All addresses to which the call can go. */
  all: Health[];
  deadline: number;
  /** The longest silence, even if the node is alive. */
  silenceMs: number;
  waitMs: number;
  /** The time that the upload may take. */
  uploadMs: number;
  isRepeatable: boolean;
  /** Whether it may be sent again while the first is still in progress. */
  mayOvertake: boolean;
}

/** Calls `leave` when the request must be given up. */
export class RequestWatch {
  readonly #request: Watched;
  readonly #leave: () => void;
  readonly #leftMs: number;
  #movedAt = performance.now();
  /** The silence that is expected before the response begins. */
  #expectedMs: number;
  #cancel = () => {};

  constructor(request: Watched, leave: () => void) {
    this.#request = request;
    this.#leave = leave;
    this.#leftMs = request.deadline - this.#movedAt;
    this.#expectedMs = request.waitMs + request.uploadMs;
    request.health.count(1);
    this.#lookAt(Math.min(this.#movedAt + Math.min(this.#quietMs(), request.silenceMs), request.deadline));
  }

  /** Records that a part of the response has arrived. */
  moved(): void {
    this.#movedAt = performance.now();
    this.#expectedMs = 0;
  }

  end(): void {
    this.#request.health.count(-1);
    this.#cancel();
  }

  #lookAt(at: number): void {
    const timer = setTimeout(() => this.#look(), at - performance.now() + 1);
    this.#cancel = () => clearTimeout(timer);
  }

  #look(): void {
    const { health, all, deadline, silenceMs, isRepeatable } = this.#request;
    const [now, movedAt, overdueAt] = [performance.now(), this.#movedAt, this.#overdueAt()];
    const endsAt = Math.min(movedAt + this.#expectedMs + silenceMs, deadline);
    const isOverdue = now >= overdueAt && health.heardAt > movedAt;
    if (isRepeatable && health.lostAt > movedAt) {
      this.#leave();
    } else if (now >= endsAt || isOverdue) {
      this.#cancel = timeoutAt(isOverdue ? overdueAt : endsAt, () => {
        if (this.#movedAt > movedAt && performance.now() < deadline) return this.#look();
        // If the node is only slow, the other requests now wait for it.
        if (isOverdue) health.responseMs = Math.max(health.responseMs, now - movedAt);
        this.#leave();
      });
    } else {
      const dueAt = Math.max(movedAt, health.quietSince) + this.#quietMs();
      if (now >= dueAt && now >= health.probeAt) {
        const others = all.filter((each) => each !== health);
        void health.check(others, this.#within(PATIENCE_MS));
      }
      const nextAt = Math.min(dueAt, overdueAt);
      this.#lookAt(Math.min(nextAt > now ? nextAt : now + LOOK_MS, endsAt));
    }
  }

  #quietMs(): number {
    const { health, all, waitMs, isRepeatable } = this.#request;
    if (!isRepeatable) return Number.POSITIVE_INFINITY;
    const usualMs = all.length === 1 ? QUIET_MS.sole : waitMs > 0 ? QUIET_MS.waiting : QUIET_MS.usual;
    return Math.max(this.#within(usualMs), DELAYS_PER.quiet * health.delayMs, waitMs > 0 ? health.probeEveryMs : 0);
  }

  #overdueAt(): number {
    const { health, mayOvertake } = this.#request;
    const ms = this.#expectedMs + Math.max(OVERDUE_MS, 2 * health.responseMs);
    // The second request must have as much time as the first.
    return mayOvertake && 2 * ms <= this.#leftMs ? this.#movedAt + ms : Number.POSITIVE_INFINITY;
  }

  #within(ms: number): number {
    return Math.min(ms, Math.max(this.#leftMs * TIMEOUT_SHARE, LOOK_MS));
  }
}
