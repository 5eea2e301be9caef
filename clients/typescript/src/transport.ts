/**
 * Carries one call from its first request to its result: retries, failover and the deadline.
 *
 * - A request is retried even if it may have taken effect, unless its call says that it is not safe to repeat.
 * - The client stays with one node while that node works. After a 503 or a broken connection it tries the next at once,
 *   and pauses when it has tried all. After a 429 it waits for `Retry-After`.
 * - An attempt leaves a silent node as `silence.ts` decides. One that is receiving a response goes on until the deadline.
 * - A node that has fallen silent gets no request until it has responded to a probe, unless all are silent. A client that
 *   knows of no live node probes before it sends.
 * - A call that may have taken effect ends as `UnknownOutcome`, never as a failure.
 */

import { performance } from "./clock.js";
import { milliseconds, type WithUnits } from "./durations.js";
import { headerValue } from "./encoding.js";
import { describe, FalconQError, isTransient, UnknownOutcome, Unreachable } from "./errors.js";
import { connectionError, readResponse, retryAfterMs } from "./responses.js";
import { Health, type SendProbe, Watch } from "./silence.js";
import type { CallOptions } from "./types.js";
import { inRange, sleep, timeoutAt, waitAtMost } from "./waiting.js";
import { watchSockets, withdraw } from "./withdrawing.js";

interface TryLimits {
  deadline: number;
  silenceMs: number;
  mayOvertake: boolean;
}

export interface ClientOptions {
  /** An access token, or a function that returns the current one. The function runs for each call, and is retried if it fails. */
  token?: string | (() => string | Promise<string>);
  /** The time for a call with all its retries. The default is 30,000. */
  timeoutMs?: number;
  /** The longest silence of a first try, even if its node responds to probes. The default is 7,000. */
  silenceMs?: number;
  /** What a message's integers beyond ±(2^53 − 1) become. By default they are numbers, and rounding warns once. */
  largeIntegers?: "bigint" | "number";
  /** Replaces the global `fetch`, for example to add headers or to use another certificate authority. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
}

export interface Call extends WithUnits<CallOptions> {
  path: string;
  /** The default is POST with a body, and GET without one. */
  method?: "POST" | "PUT" | "DELETE";
  json?: string;
  headers?: Record<string, string>;
  /** Whether the request is retried after it may have taken effect. The default is true. */
  isRepeatable?: boolean;
  /** If this is false, a 429 or a failure of every node ends the call, and its caller decides when to try again. */
  mayPause?: boolean;
  /** Returns the queue of the job for which a publish may use the reserve. That is costly, so it waits for a 429. */
  queueOfJob?: () => string | undefined;
  /** With this id, a retry gets the leases of a pull whose response was lost. */
  pullId?: string;
  /** Whether an earlier call with that id has given up. */
  isPullRetry?: boolean;
  idempotencyKey?: string;
  /** How long the node may wait before it responds. This time is added to the deadline. */
  waitMs?: number;
  /** Whether the response is requested without compression. By default, `fetch` accepts gzip. */
  isUncompressed?: boolean;
  /** Sees each error that a response has brought, even if the request is then repeated. */
  onRefusal?: (error: FalconQError) => void;
  /** Sees each successful response, and may throw a transient error to have the request repeated. */
  check?: (body: unknown, mayBeDone: boolean) => void;
}

export interface Reply {
  /** This is undefined for status 204. */
  body: unknown;
  text: string;
  headers: Headers;
}

/** What another thread needs to send a request to one node. */
export interface Target {
  url: string;
  headers: Record<string, string>;
}

interface Address {
  /** The URL without a password or a final slash. */
  url: string;
  /** Basic authentication for a proxy, if the address has a user name. */
  authorization?: string;
}

interface Node extends Address {
  health: Health;
}

/** A redirect comes from a proxy, and frameworks such as Next.js would answer from a cache of their own. */
const DIRECT = { redirect: "manual", ...noStore() } as const;
/** A node waits up to 5 s for a leader. */
const SILENCE_MS = 7000;
/** If a live node has needed longer, the next try gets so many times as long. Otherwise no try might ever finish. */
const SILENCE_GROWTH = 3;
/** `fetch` does not report the progress of an upload, so a request gets the time that it takes at 1 Mbit/s. */
const UPLOADED_CHARS_PER_MS = 125;
/** A first call gives so many addresses this long to respond, and each at most this part of its timeout. */
const GREETING = { count: 2, ms: 200, share: 0.1 };
const RECONNECTS_MAX = 4;
/** A call counts as a first call if its node has not been heard for this long. */
const KNOWN_MS = 30_000;
const PAUSE_MS = { first: 50, most: 1000 };
/** These errors are no reason to leave the responding node, which still serves other topics. */
const OTHER_SHARD_CODES = ["shard_unavailable", "family_moving", "wrong_shard"];
/** With this header, a publish may go beyond a limit, into its reserve. Nodes before 0.6.0 ignore it. */
const USE_RESERVE = "Use-Reserve";

export function newPullId(): string {
  return crypto.randomUUID().replaceAll("-", "");
}

export class Transport {
  readonly timeoutMs: number;
  readonly #silenceMs: number;
  readonly #addresses: Node[];
  readonly #healths: Health[];
  readonly #token: ClientOptions["token"];
  readonly #fetch: ClientOptions["fetch"];
  /** The index of the address at which calls begin. */
  #current: number;
  #greetedAt = Number.NEGATIVE_INFINITY;
  /** The search for a node that responds, for which all calls wait. */
  #greeting: Promise<void> | undefined;
  /** The header with the token that the latest call has used. */
  #credentials: Record<string, string> = {};

  constructor(urls: string | readonly string[], options: ClientOptions) {
    const { token, timeoutMs = 30_000, silenceMs = SILENCE_MS, fetch } = options;
    const words = (typeof urls === "string" ? urls.split(",") : (urls ?? [])).map((word) => word.trim());
    this.#addresses = words
      .filter(Boolean)
      .map(parseAddress)
      .map((address) => {
        const probe: SendProbe = (headers, signal) => {
          const init = { method: "GET", headers: headersFor(address, headers), ...DIRECT, signal };
          return (fetch ?? globalThis.fetch)(`${address.url}/livez`, init);
        };
        return { ...address, health: new Health(probe) };
      });
    this.#healths = this.#addresses.map(({ health }) => health);
    if (this.#addresses.length === 0) {
      throw new TypeError("no node is named; give addresses such as http://localhost:8081,http://localhost:8082");
    }
    this.timeoutMs = inRange("timeoutMs", timeoutMs, 1);
    this.#silenceMs = inRange("silenceMs", silenceMs, 1);
    this.#token = token;
    this.#fetch = fetch;
    watchSockets();
    // Clients that start together spread over the nodes.
    this.#current = Math.floor(Math.random() * this.#addresses.length);
  }

  get urls(): string[] {
    return this.#addresses.map(({ url }) => url);
  }

  /** Returns the nodes, beginning with the current one. There are none if requests need the program's own `fetch`. */
  targets(): Target[] {
    const inOrder = this.#inOrder(this.#current);
    return this.#fetch ? [] : inOrder.map((each) => ({ url: each.url, headers: headersFor(each, this.#credentials) }));
  }

  /** Sends the call until a node carries it out. */
  async ask(call: Call): Promise<Reply> {
    const { signal, idempotencyKey, pullId, waitMs = 0 } = call;
    const timeoutMs = milliseconds(call.timeoutMs === undefined ? this.timeoutMs : call.timeoutMs);
    const deadline = performance.now() + inRange("timeoutMs", timeoutMs, 1) + inRange("waitMs", waitMs, 0);
    // A retry that the deadline cuts off would turn a clear refusal into an unknown outcome.
    const lastStart = deadline - Math.min(timeoutMs / 4, PAUSE_MS.most);
    const headers: Record<string, string> = { ...call.headers };
    if (pullId) headers["Pull-Id"] = pullId;
    if (call.isPullRetry) headers["Pull-Retry"] = "true";
    if (call.isUncompressed) headers["Accept-Encoding"] = "identity";
    if (idempotencyKey !== undefined) headers["Idempotency-Key"] = headerValue("idempotencyKey", idempotencyKey);
    this.#credentials = await this.#authorize(deadline, lastStart, signal);
    Object.assign(headers, this.#credentials);
    if (this.#needsGreeting()) this.#greeting = this.#greet(timeoutMs);
    if (this.#greeting !== undefined) await waitAtMost(timeoutMs / 2, this.#greeting);
    let address = this.#choose();
    const tried = new Set<Node>();
    let round = 0;
    let mayOvertake = methodOf(call) === "GET" || idempotencyKey !== undefined;
    let silenceMs = this.#silenceMs;
    let mayStay = true;
    let mayBeDone = false;
    let refusal: FalconQError | undefined;
    while (true) {
      signal?.throwIfAborted();
      let response: Response | undefined;
      const sentAt = performance.now();
      try {
        const received = await this.#send(address, call, headers, { deadline, silenceMs, mayOvertake });
        response = received.response;
        const body = readResponse(address.url, response, received.text);
        call.check?.(body, mayBeDone);
        return { body, text: received.text, headers: response.headers };
      } catch (error) {
        if (!(error instanceof FalconQError)) throw error;
        mayBeDone ||= error instanceof UnknownOutcome && methodOf(call) !== "GET";
        if (pullId && mayBeDone) headers["Pull-Retry"] = "true";
        if (response) refusal = error;
        if (response) call.onRefusal?.(error);
        let pauseMs = 0;
        if (response && error.status === 429) {
          const queue = headers[USE_RESERVE] ? undefined : call.queueOfJob?.();
          if (queue) headers[USE_RESERVE] = queue;
          else pauseMs = retryAfterMs(response);
        } else if (error instanceof UnknownOutcome && mayStay && "shard" in error.details) {
          mayStay = false; // This relay has just left a silent member, which another one would have to find first.
        } else if (isTransient(error)) {
          if (!response && error instanceof UnknownOutcome) mayOvertake = false;
          if (!response && address.health.heardAt > sentAt) {
            if (performance.now() >= sentAt + silenceMs + (call.waitMs ?? 0)) silenceMs *= SILENCE_GROWTH;
            if (this.#addresses.length === 1) await connectPastSilence(address.health, sentAt, deadline);
          }
          tried.add(address);
          const isLeft = (each: Node) => !tried.has(each) && !each.health.isSilent;
          if (!this.#addresses.some(isLeft)) await this.#revive(round, deadline);
          const index = this.#addresses.indexOf(address);
          const inOrder = this.#inOrder(index + 1);
          address = inOrder.find(isLeft) ?? (inOrder[0] as Node);
          // Concurrent calls that fail at one node move the client only once.
          if (this.#current === index && !OTHER_SHARD_CODES.includes(error.code)) {
            this.#current = this.#addresses.indexOf(address);
          }
          if (!isLeft(address)) {
            tried.clear();
            pauseMs = backoffMs(++round);
          }
        }
        if (mayBeDone && call.isRepeatable === false) throw error;
        if (pauseMs > 0 && call.mayPause === false) throw mayBeDone ? asUnknown(error, idempotencyKey) : error;
        if (isTransient(error) && performance.now() + pauseMs < lastStart) {
          await sleep(pauseMs, signal);
          call = waitingAtMost(call, deadline - performance.now() - timeoutMs / 2);
          continue;
        }
        if (isTransient(error)) error.message += ` (gave up; the timeout is ${timeoutMs} ms)`;
        if (refusal && refusal !== error) error.message += `; an earlier response was: ${refusal.message}`;
        throw mayBeDone ? asUnknown(error, idempotencyKey) : error;
      }
    }
  }

  /** Returns the addresses from this index on, with the silent ones last. */
  #inOrder(start: number): Node[] {
    const all = [...this.#addresses.slice(start), ...this.#addresses.slice(0, start)];
    return all.sort((a, b) => Number(a.health.isSilent) - Number(b.health.isSilent));
  }

  /** Returns the address at which a call begins. */
  #choose(): Node {
    if (this.#healths[this.#current]?.isSilent) {
      this.#current = this.#addresses.indexOf(this.#inOrder(this.#current)[0] as Node);
    }
    return this.#addresses[this.#current] as Node;
  }

  #needsGreeting(): boolean {
    const knownAt = Math.max(this.#choose().health.heardAt, this.#greetedAt);
    return this.#addresses.length > 1 && knownAt + KNOWN_MS < performance.now();
  }

  /** Moves to an address that responds promptly. So short a time proves nothing, so the others don't count as silent. */
  async #greet(timeoutMs: number): Promise<void> {
    this.#greetedAt = performance.now();
    for (let count = 0; count < GREETING.count; count++) {
      const probed = await this.#choose().health.probe(Math.min(GREETING.ms, timeoutMs * GREETING.share));
      if (probed === "node" || probed === "proxy") break;
      this.#current = (this.#current + 1) % this.#addresses.length;
    }
    this.#greeting = undefined;
  }

  /** Probes a silent node, because all others have failed. The probe gets more time with each round. */
  async #revive(round: number, deadline: number): Promise<void> {
    const silent = this.#healths.filter(({ isSilent }) => isSilent).sort((a, b) => a.probeAt - b.probeAt);
    const [health] = silent;
    if (!health || silent.length === this.#healths.length || health.probeAt > performance.now()) return;
    health.fellSilent(); // Other calls leave the probe to this one.
    const patienceMs = Math.max(health.patienceMs(), 2 * backoffMs(round + 1));
    if ((await health.probe(Math.min(patienceMs, (deadline - performance.now()) / 2))) === "silence") {
      health.fellSilent();
    }
  }

  /** Returns the header with the token. A function that fails is retried, as a node that can't be reached is. */
  async #authorize(deadline: number, lastStart: number, signal?: AbortSignal): Promise<Record<string, string>> {
    const token = this.#token;
    if (typeof token !== "function") return bearer(token);
    for (let round = 1; ; round++) {
      signal?.throwIfAborted();
      try {
        return bearer(await resultBefore(deadline, token, signal));
      } catch (cause) {
        signal?.throwIfAborted();
        const pauseMs = backoffMs(round);
        if (performance.now() + pauseMs >= lastStart) {
          throw new Unreachable(`the token function failed: ${describe(cause)}`, { cause });
        }
        await sleep(pauseMs, signal);
      }
    }
  }

  async #send(address: Node, call: Call, headers: Record<string, string>, limits: TryLimits) {
    const { json, waitMs = 0, signal, isRepeatable = true } = call;
    const { health } = address;
    const attempt = new AbortController();
    const abort = () => withdraw(attempt);
    const [all, uploadMs] = [this.#healths, (json?.length ?? 0) / UPLOADED_CHARS_PER_MS];
    const sentAt = performance.now();
    const watch = new Watch({ health, all, waitMs, uploadMs, isRepeatable, ...limits }, abort);
    signal?.addEventListener("abort", abort);
    try {
      const response = await (this.#fetch ?? fetch)(address.url + call.path, {
        method: methodOf(call),
        headers: headersFor(address, headers),
        body: json,
        ...DIRECT,
        signal: attempt.signal,
      });
      health.heard(response, performance.now() - sentAt, waitMs);
      const text = await readText(response, () => watch.moved());
      return { response, text };
    } catch (error) {
      signal?.throwIfAborted();
      if (attempt.signal.aborted && health.heardAt < sentAt) health.fellSilent();
      throw connectionError(address.url, error);
    } finally {
      watch.end();
      signal?.removeEventListener("abort", abort);
    }
  }
}

/** Gets a connection that responds for a retry, because a balancer may send a new one to the silent node again. */
async function connectPastSilence(health: Health, sentAt: number, deadline: number): Promise<void> {
  const patienceMs = health.patienceMs();
  const affordableCount = () => (deadline - performance.now()) / 2 / patienceMs;
  const isUnexplained = health.lostAt < sentAt && performance.now() > sentAt + patienceMs;
  if (isUnexplained && affordableCount() >= 1) await health.findUnknownMember();
  for (let count = Math.min(RECONNECTS_MAX, affordableCount()); count >= 1; count--) {
    if ((await health.probe(patienceMs)) !== "silence") return;
  }
}

/** Shortens the wait of a retry, which the deadline would otherwise cut off with an unknown outcome. */
function waitingAtMost(call: Call, mostMs: number): Call {
  if (!call.waitMs || call.waitMs <= mostMs) return call;
  const waitMs = Math.max(Math.floor(mostMs), 1);
  const path = call.path.replace(/(?<=[?&]waitMs=)\d+/, String(waitMs));
  return { ...call, waitMs, path, json: call.json?.replace(/(?<=[{,]"waitMs":)\d+/, String(waitMs)) };
}

function methodOf({ method, json }: Call): string {
  return method ?? (json === undefined ? "GET" : "POST");
}

function bearer(token: string | undefined): Record<string, string> {
  // A token that was read from a file ends in a line break.
  return token === undefined ? {} : { Authorization: `Bearer ${headerValue("the token", token.trim())}` };
}

function headersFor({ authorization }: Address, headers: Record<string, string>): Record<string, string> {
  return { "Content-Type": "application/json", ...(authorization && { Authorization: authorization }), ...headers };
}

/** Returns what the function returns, unless the deadline or the signal comes first. */
async function resultBefore<T>(deadline: number, work: () => T | Promise<T>, signal?: AbortSignal): Promise<T> {
  let giveUp = () => {};
  const givenUp = new Promise<never>((_, reject) => {
    giveUp = () => reject(new Error("it did not return in time"));
  });
  const cancel = timeoutAt(deadline, giveUp);
  signal?.addEventListener("abort", giveUp);
  try {
    return await Promise.race([work(), givenUp]);
  } finally {
    cancel();
    signal?.removeEventListener("abort", giveUp);
  }
}

async function readText(response: Response, onProgress: () => void): Promise<string> {
  // The responses of some replacements of `fetch`, such as node-fetch, have another kind of stream.
  const reader = response.body?.getReader?.();
  if (!reader) return await response.text();
  const decoder = new TextDecoder();
  let text = "";
  while (true) {
    onProgress();
    const { done, value } = await reader.read();
    text += decoder.decode(value, { stream: !done });
    if (done) return text;
  }
}

/** Returns a random time between half of the round's pause and all of it. The pause doubles with each round. */
function backoffMs(round: number): number {
  return (Math.min(PAUSE_MS.first * 2 ** (round - 1), PAUSE_MS.most) * (1 + Math.random())) / 2;
}

function asUnknown(error: FalconQError, idempotencyKey: string | undefined): UnknownOutcome {
  const message = `the request may have taken effect, and its retry failed: ${error.message}`;
  const unknown = error instanceof UnknownOutcome ? error : new UnknownOutcome(message, { cause: error });
  if (idempotencyKey !== undefined) unknown.details.idempotencyKey = idempotencyKey;
  return unknown;
}

function parseAddress(text: string): Address {
  const full = text.includes("://") ? text : `http://${text}`;
  const url = URL.canParse(full) ? new URL(full) : undefined;
  if (!url || !["http:", "https:"].includes(url.protocol) || url.search || url.hash) {
    const shown = JSON.stringify(text.split("@").at(-1)); // What stands before it may be a password.
    throw new TypeError(`${shown} is not the address of a node; an address looks like http://localhost:8081`);
  }
  // The URL has each byte beyond ASCII as an escape, and `btoa` takes one character for each byte.
  const pair = `${url.username}:${url.password}`.replace(/%([\da-f]{2})/gi, (_, hex: string) =>
    String.fromCharCode(Number.parseInt(hex, 16)),
  );
  const authorization = url.username ? `Basic ${btoa(pair)}` : undefined;
  return { url: url.origin + url.pathname.replace(/\/+$/, ""), authorization };
}

/** Some runtimes, such as older ones of Cloudflare, refuse the field `cache`. */
function noStore(): { cache?: "no-store" } {
  try {
    new Request("http://localhost", { cache: "no-store" });
    return { cache: "no-store" };
  } catch {
    return {};
  }
}
