/**
 * Decides what the outcome of one HTTP request means. This module does no I/O.
 *
 * Only a 2xx response with the header `FalconQ-Node` is a success. Redirects and sign-in pages come from a proxy.
 */

import { readRetryAfter } from "./durations.js";
import { errorOfProblem, FalconQError, ProxyError, UnknownOutcome, Unreachable } from "./errors.js";
import type { Problem } from "./types.js";

/** The causes with which `fetch` fails before it has sent anything. After any other, the outcome is unknown. */
const NOT_SENT =
  /^(ECONNREFUSED|ConnectionRefused|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT|ERR_SSL_WRONG_VERSION_NUMBER)$|CERT|LEAF/;
/** Deno has no codes. */
const NOT_SENT_TEXT = /^bad port$|client error \(Connect\)/;
const RETRY_AFTER_MS = { least: 50, usual: 1000 };

/** Returns the JSON of a node's success, which is undefined for status 204. Anything else throws a `FalconQError`. */
export function readResponse(address: string, response: Response, text: string): unknown {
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

export function retryAfterMs(response: Response): number {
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

function proxyError(address: string, { status, headers }: Response): FalconQError {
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
      return new ProxyError(`${message}; check the address and its path`, { status });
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
