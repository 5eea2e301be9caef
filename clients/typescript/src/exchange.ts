/**
 * Sends one request and reads its whole response.
 *
 * In Node.js, `fetch` takes more CPU time for its streams and objects than a node needs to store a message. So requests
 * go straight to the dispatcher that `fetch` would give them to, which has the program's pool, proxy and certificates.
 * All versions of undici keep it under one symbol, with one interface. Wherever the program has passed or replaced
 * `fetch`, and in other runtimes, requests go through `fetch`.
 */

import { builtin, process } from "./worker/runtime.js";

export type Fetch = (url: string, init: RequestInit) => Promise<Response>;

/** What the client reads of a response, besides its body. */
export interface Head extends Pick<Response, "status" | "ok"> {
  headers: Pick<Headers, "get" | "has">;
}

export interface Outgoing {
  url: string;
  method: string;
  headers: Record<string, string>;
  body: string | undefined;
  signal: AbortSignal;
  onHead: (head: Head) => void;
  /** Is called whenever a part of the response has arrived. */
  onProgress: () => void;
}

interface Incoming {
  response: Head;
  text: string;
}

/** A `Buffer` of Node.js. */
type Bytes = Uint8Array & { toString(encoding: "latin1"): string };

interface Dispatcher {
  dispatch(options: object, handler: object): unknown;
}

/** A redirect comes from a proxy, and frameworks such as Next.js would answer from a cache of their own. */
export const DIRECT = { redirect: "manual", ...noStore() } as const;
const DISPATCHER = Symbol.for("undici.globalDispatcher.1");
/** Since undici 8, the symbol above holds only an adapter for this one. */
const WRAPPED_DISPATCHER = Symbol.for("undici.globalDispatcher.2");
const GLOBALS = globalThis as { [DISPATCHER]?: Dispatcher; [WRAPPED_DISPATCHER]?: Dispatcher };
const FIRST_DISPATCHER = GLOBALS[DISPATCHER];
/** `fetch` sends these too. Some firewalls refuse a request without a user agent. */
const USUAL_HEADERS = { Accept: "*/*", "Accept-Encoding": "gzip", "Cache-Control": "no-cache", "User-Agent": "node" };
const DECODER = new TextDecoder();

/** The global `fetch` as it was last seen, and whether that is the one of Node.js. */
let seen: { fetch?: Fetch; isBuiltIn?: boolean } = {};

/** Rejects as `fetch` does if no complete response arrives. */
export function exchange(request: Outgoing, ownFetch: Fetch | undefined): Promise<Incoming> {
  const dispatcher = dispatcherFor(ownFetch);
  return dispatcher ? dispatch(request, dispatcher) : throughFetch(request, ownFetch ?? fetch);
}

/**
 * Returns whether requests pass through none of the program's code, which could give each the headers of its caller.
 * A dispatcher that was set before this module was loaded counts as the program's unless it is a plain `Agent`.
 */
export function isPlain(ownFetch: Fetch | undefined): boolean {
  const dispatcher = dispatcherFor(ownFetch);
  if (!dispatcher || dispatcher !== FIRST_DISPATCHER) return false;
  const agent = dispatcher.constructor.name === "Dispatcher1Wrapper" ? GLOBALS[WRAPPED_DISPATCHER] : dispatcher;
  return agent?.constructor.name === "Agent" && !isPatched(agent) && !isPatched(dispatcher);
}

function isPatched(dispatcher: Dispatcher): boolean {
  return dispatcher.dispatch !== Object.getPrototypeOf(dispatcher).dispatch;
}

/** Returns the dispatcher of Node.js, unless requests must go through `fetch`. */
function dispatcherFor(ownFetch: Fetch | undefined): Dispatcher | undefined {
  if (ownFetch || !process?.versions?.undici) return undefined;
  const { fetch } = globalThis;
  if (seen.fetch !== fetch) {
    // A mock or a tracer may have replaced it before this module was loaded, so only its source can tell.
    const source = typeof fetch === "function" ? Function.prototype.toString.call(fetch) : "";
    seen = { fetch, isBuiltIn: source.includes("internal/deps/undici/undici") };
  }
  return seen.isBuiltIn ? GLOBALS[DISPATCHER] : undefined;
}

async function throughFetch(request: Outgoing, send: Fetch): Promise<Incoming> {
  const { url, method, headers, body, signal } = request;
  const response = await send(url, { method, headers, body, ...DIRECT, signal });
  request.onHead(response);
  // The responses of some replacements of `fetch`, such as node-fetch, have another kind of stream.
  const reader = response.body?.getReader?.();
  if (!reader) return { response, text: await response.text() };
  const decoder = new TextDecoder();
  let text = "";
  while (true) {
    request.onProgress();
    const { done, value } = await reader.read();
    text += decoder.decode(value, { stream: !done });
    if (done) return { response, text };
  }
}

function dispatch(request: Outgoing, dispatcher: Dispatcher): Promise<Incoming> {
  const { method, body, signal } = request;
  const { origin, pathname, search } = new URL(request.url);
  const headers = { ...USUAL_HEADERS, ...request.headers };
  return new Promise((resolve, reject) => {
    const fail = (cause: unknown) => reject(new TypeError("fetch failed", { cause }));
    const parts: Uint8Array[] = [];
    let response: Head;
    let abortRequest: ((reason: unknown) => void) | undefined;
    signal.addEventListener("abort", () => {
      abortRequest?.(signal.reason);
      fail(signal.reason);
    });
    const handler = {
      // A request can be aborted only once it has a connection, which is just before it is sent.
      onConnect(abort: (reason: unknown) => void) {
        abortRequest = abort;
        if (signal.aborted) abort(signal.reason);
      },
      onHeaders(status: number, namesAndValues: Bytes[]) {
        if (status < 200) return true;
        response = headOf(status, namesAndValues);
        request.onHead(response);
        request.onProgress();
        return true;
      },
      onData(part: Uint8Array) {
        parts.push(part);
        request.onProgress();
        return true;
      },
      onComplete() {
        try {
          resolve({ response, text: textOf(parts, response) });
        } catch (cause) {
          fail(cause);
        }
      },
      onError: fail,
    };
    dispatcher.dispatch({ origin, path: pathname + search, method, headers, body, maxRedirections: 0 }, handler);
  });
}

function headOf(status: number, namesAndValues: Bytes[]): Head {
  const values = new Map<string, string>();
  for (let at = 0; at < namesAndValues.length; at += 2) {
    const name = (namesAndValues[at] as Bytes).toString("latin1").toLowerCase();
    const value = (namesAndValues[at + 1] as Bytes).toString("latin1");
    values.set(name, values.has(name) ? `${values.get(name)}, ${value}` : value);
  }
  const get = (name: string) => values.get(name.toLowerCase()) ?? null;
  return { status, ok: status < 300, headers: { get, has: (name) => get(name) !== null } };
}

function textOf(parts: Uint8Array[], { headers }: Head): string {
  if (parts.length === 0) return "";
  const bytes = parts.length === 1 ? parts[0] : builtin("buffer")?.Buffer.concat(parts);
  const isCompressed = /gzip/i.test(headers.get("Content-Encoding") ?? "");
  return DECODER.decode(bytes && isCompressed ? builtin("zlib")?.gunzipSync(bytes) : bytes);
}

/** Some runtimes, such as older ones of Cloudflare, refuse the field `cache`. In Node.js, this also loads undici. */
function noStore(): { cache?: "no-store" } {
  try {
    new Request("http://localhost", { cache: "no-store" });
    return { cache: "no-store" };
  } catch {
    return {};
  }
}
