/**
 * Decides what the outcome of one request means for its call. This module does no I/O.
 *
 * | the outcome | the verdict |
 * |---|---|
 * | a 2xx response with the header `FalconQ-Node` | `done` |
 * | a 429 | `later`, after its `Retry-After` |
 * | a 503, or a request that was not sent | `elsewhere` |
 * | an unknown outcome, if the call is safe to repeat | `elsewhere` |
 * | anything else, such as a refusal, a redirect or a sign-in page | `failed` |
 *
 * `falconq_cluster/client/connections/verdict.py` has the same table.
 */

import { readRetryAfter } from "./durations.js";
import { errorOfProblem, FalconQError, isTransient, ProxyError, UnknownOutcome, Unreachable } from "./errors.js";
import type { Head } from "./exchange.js";
import type { Problem } from "./types.js";

/** The causes with which `fetch` fails before it has sent anything. After any other, the outcome is unknown. */
const NOT_SENT =
  /^(ECONNREFUSED|ConnectionRefused|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT|ERR_SSL_WRONG_VERSION_NUMBER)$|CERT|LEAF/;
/** Deno has no codes. */
const NOT_SENT_TEXT = /^bad port$|client error \(Connect\)/;
const RETRY_AFTER_MS = { least: 50, usual: 1000 };
/** These errors are no reason to leave the responding node, which still serves other topics. */
const OTHER_SHARD_CODES = ["shard_unavailable", "family_moving", "wrong_shard"];

export interface Judged {
  /** Whether the request is retried after it may have taken effect. The default is true. */
  isRepeatable?: boolean;
  /** Sees each successful response, and may throw a transient error to have the request repeated. */
  check?: (body: unknown, mayBeDone: boolean) => void;
}

export interface Received {
  address: string;
  response: Head;
  text: string;
}

export interface Reply {
  /** This is undefined for status 204. */
  body: unknown;
  text: string;
  headers: Head["headers"];
}

export type Verdict =
  | { way: "done"; reply: Reply }
  | { way: "failed" | "here" | "later" | "elsewhere"; error: FalconQError; isNodeAtFault?: boolean };

/** Takes a response, or the error of a request without one. `mayBeDone` says whether an earlier request may have acted. */
export function judge(call: Judged, outcome: Received | FalconQError, mayBeDone: boolean): Verdict {
  try {
    if (outcome instanceof FalconQError) throw outcome;
    const body = readResponse(outcome);
    call.check?.(body, mayBeDone);
    return { way: "done", reply: { body, text: outcome.text, headers: outcome.response.headers } };
  } catch (error) {
    if (!(error instanceof FalconQError)) throw error;
    const isUnknown = error instanceof UnknownOutcome;
    if (!isTransient(error) || (isUnknown && call.isRepeatable === false)) return { way: "failed", error };
    if (error.status === 429) return { way: "later", error };
    // This relay has just left a silent member, which another one would have to find first.
    if (isUnknown && !mayBeDone && "shard" in error.details) return { way: "here", error };
    return { way: "elsewhere", error, isNodeAtFault: !OTHER_SHARD_CODES.includes(error.code) };
  }
}

/** Returns the JSON of a node's success, which is undefined for status 204. Anything else throws a `FalconQError`. */
function readResponse({ address, response, text }: Received): unknown {
  const { status, headers, ok } = response;
  if (!headers.has("FalconQ-Node") && ok) {
    const message = `${address} responded with status ${status}, but without the header FalconQ-Node`;
    if (headers.get("Content-Type")?.includes("html")) {
      throw new ProxyError(`${message}; it may be a sign-in page or another service`, { status });
    }
    const cause = new ProxyError(message, { status });
    throw new UnknownOutcome(`${message}; it is not a node, or a proxy removes that header`, { status, cause });
  }
  if (status === 204) return undefined;
  const body = parse(text);
  if (ok && body) return body;
  // Without a declared length, a response that was cut looks complete.
  if (ok) throw new UnknownOutcome(`the response of ${address} is not complete JSON`, { status });
  throw isProblem(body) ? errorOfProblem(body) : proxyError(address, response);
}

/** Returns the error for a request that got no complete response. */
export function connectionError(address: string, error: unknown): FalconQError {
  const cause = (error instanceof Error && error.cause) || error;
  const { code, syscall, message } = Object(cause) as { code?: string; syscall?: string; message?: string };
  return syscall === "connect" || NOT_SENT.test(String(code)) || NOT_SENT_TEXT.test(String(message))
    ? new Unreachable(`cannot connect to ${address}: ${message || code}`, { cause })
    : new UnknownOutcome(`${address} did not respond: ${message || code}`, { cause });
}

export function retryAfterMs(response: Head): number {
  const ms = readRetryAfter(response.headers.get("Retry-After") ?? "");
  return ms === undefined ? RETRY_AFTER_MS.usual : Math.max(ms, RETRY_AFTER_MS.least);
}

/** API gateways have error documents with a `code` too, so only the `type` identifies that of a node. */
export function isProblem(body: unknown): body is Problem {
  return String((body as Partial<Problem> | undefined)?.type).startsWith("urn:falconq:problem:");
}

function parse(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}

function proxyError(address: string, { status, headers }: Head): FalconQError {
  const proxy = `a proxy at ${address}`;
  if (status < 400) {
    const location = headers.get("Location");
    const remedy = "the client follows no redirects, so give it the address at which the nodes respond";
    const message = `${proxy} redirected the request to ${JSON.stringify(location)} with status ${status}; ${remedy}`;
    return new ProxyError(message, { status, details: { location } });
  }
  // A proxy also sends 502, 503 and 504 after it has passed the request on.
  if (status >= 500) return new UnknownOutcome(`${proxy} responded with status ${status}`, { status });
  const message = `${proxy} refused the request with status ${status}`;
  switch (status) {
    case 404:
      return new ProxyError(`${message}; check the address and its path, and that a node is running`, { status });
    case 408:
      return new FalconQError("request_timeout", message, { status, retryable: true });
    case 413:
      return new FalconQError("body_too_large", `${message}; raise its limit (client_max_body_size in nginx)`, {
        status,
      });
    case 429:
      return new FalconQError("overloaded", message, { status, retryable: true });
    default:
      return new ProxyError(message, { status });
  }
}
