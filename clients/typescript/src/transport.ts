/**
 * Carries one call from its first request to its result: retries, failover and the deadline.
 *
 * - Every request of this client is safe to repeat, so it is retried even if it may have taken effect.
 * - The client stays with one node while that node works. After a 503 or a broken connection it tries the next at once,
 *   and pauses when it has tried all. After a 429 it waits for `Retry-After`.
 * - A call that may have taken effect ends as `UnknownOutcome`, never as a failure.
 */

import { headerValue } from "./encoding.js";
import { FalconQError, isTransient, UnknownOutcome } from "./errors.js";
import { connectionError, readResponse, retryAfterMs } from "./responses.js";
import type { CallOptions } from "./types.js";
import { inRange, sleep } from "./waiting.js";

export interface ClientOptions {
  /** An access token, or a function that returns the current one. The function runs once for each call. */
  token?: string | (() => string | Promise<string>);
  /** The time for a call with all its retries. The default is 30,000. */
  timeoutMs?: number;
  /** Replaces the global `fetch`, for example to add headers or to use another certificate authority. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
}

export interface Call extends CallOptions {
  path: string;
  json: string;
  idempotencyKey?: string;
  /** How long the node may wait for messages. This time is added to the deadline. */
  waitMs?: number;
  /** Sees each successful response, and may throw a transient error to have the request repeated. */
  check?: (body: unknown, mayBeDone: boolean) => void;
}

interface Address {
  /** The URL without a password or a final slash. */
  url: string;
  /** Basic authentication for a proxy, if the address has a user name. */
  authorization?: string;
}

/** The longest wait for one response. A node waits up to 5 s for a leader. */
const ATTEMPT_MS = 7000;
const PAUSE_MS = { first: 50, most: 1000 };
/** These errors are no reason to leave the responding node, which still serves other topics. */
const OTHER_SHARD_CODES = ["shard_unavailable", "family_moving", "wrong_shard"];

export class Transport {
  readonly timeoutMs: number;
  readonly #addresses: Address[];
  readonly #token: ClientOptions["token"];
  readonly #fetch: ClientOptions["fetch"];
  /** The index of the address at which calls begin. */
  #current: number;

  constructor(urls: string | readonly string[], { token, timeoutMs = 30_000, fetch }: ClientOptions) {
    const words = (typeof urls === "string" ? urls.split(",") : (urls ?? [])).map((word) => word.trim());
    this.#addresses = words.filter(Boolean).map(parseAddress);
    if (this.#addresses.length === 0) {
      throw new TypeError("no node is named; give addresses such as http://localhost:8081,http://localhost:8082");
    }
    this.timeoutMs = inRange("timeoutMs", timeoutMs, 1);
    this.#token = token;
    this.#fetch = fetch;
    // Clients that start together spread over the nodes.
    this.#current = Math.floor(Math.random() * this.#addresses.length);
  }

  /** Posts the call until a node carries it out, and returns the JSON of the response. */
  async post(call: Call): Promise<unknown> {
    const { signal, idempotencyKey, waitMs = 0, timeoutMs = this.timeoutMs } = call;
    const deadline = performance.now() + inRange("timeoutMs", timeoutMs, 1) + inRange("waitMs", waitMs, 0);
    // A retry that the deadline cuts off would turn a clear refusal into an unknown outcome.
    const lastStart = deadline - Math.min(timeoutMs / 4, PAUSE_MS.most);
    const headers = await this.#headers(idempotencyKey);
    const count = this.#addresses.length;
    let index = this.#current;
    let failureCount = 0;
    let mayBeDone = false;
    let refusal: FalconQError | undefined;
    while (true) {
      signal?.throwIfAborted();
      const address = this.#addresses[index] as Address;
      let response: Response | undefined;
      try {
        const attemptMs = Math.min(deadline - performance.now(), ATTEMPT_MS + waitMs);
        const received = await this.#send(address, call, headers, attemptMs);
        response = received.response;
        const body = readResponse(address.url, response, received.text);
        call.check?.(body, mayBeDone);
        return body;
      } catch (error) {
        if (!(error instanceof FalconQError)) throw error;
        mayBeDone ||= error instanceof UnknownOutcome;
        if (response) refusal = error;
        let pauseMs = 0;
        if (response && error.status === 429) {
          pauseMs = retryAfterMs(response);
        } else if (isTransient(error)) {
          const next = (index + 1) % count;
          // Concurrent calls that fail at one node move the client only once.
          if (this.#current === index && !OTHER_SHARD_CODES.includes(error.code)) this.#current = next;
          index = next;
          if (++failureCount % count === 0) pauseMs = backoffMs(failureCount / count);
        }
        if (isTransient(error) && performance.now() + pauseMs < lastStart) {
          await sleep(pauseMs, signal);
          continue;
        }
        if (isTransient(error)) error.message += ` (gave up; the timeout is ${timeoutMs} ms)`;
        if (refusal && refusal !== error) error.message += `; an earlier response was: ${refusal.message}`;
        throw mayBeDone ? asUnknown(error, idempotencyKey) : error;
      }
    }
  }

  async #headers(idempotencyKey: string | undefined): Promise<Record<string, string>> {
    const headers: Record<string, string> = { "Content-Type": "application/json" };
    if (idempotencyKey !== undefined) headers["Idempotency-Key"] = headerValue("idempotencyKey", idempotencyKey);
    const token = typeof this.#token === "function" ? await this.#token() : this.#token;
    // A token that was read from a file ends in a line break.
    if (token !== undefined) headers.Authorization = `Bearer ${headerValue("the token", token.trim())}`;
    return headers;
  }

  async #send({ url, authorization }: Address, call: Call, headers: Record<string, string>, timeoutMs: number) {
    const attempt = new AbortController();
    const abort = () => attempt.abort(new Error("timed out"));
    const timer = setTimeout(abort, Math.max(timeoutMs, 0) + 1);
    call.signal?.addEventListener("abort", abort);
    try {
      const response = await (this.#fetch ?? fetch)(url + call.path, {
        method: "POST",
        headers: authorization ? { Authorization: authorization, ...headers } : headers,
        body: call.json,
        redirect: "manual",
        signal: attempt.signal,
      });
      return { response, text: await response.text() };
    } catch (error) {
      call.signal?.throwIfAborted();
      throw connectionError(url, error);
    } finally {
      clearTimeout(timer);
      call.signal?.removeEventListener("abort", abort);
    }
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
