/**
 * Withdraws a request that the client gives up.
 *
 * After an ordinary close, the system goes on retransmitting a lost request for minutes. It could then arrive long after
 * its retry, and undo what was done since. A reset drops it. Node.js can reset only a connection without TLS.
 */

import { builtin } from "./worker/runtime.js";

interface Socket {
  resetAndDestroy(): void;
}

const sockets = new WeakMap<object, Socket>();
let isWatching = false;

/** Begins to note the socket of each request, which undici announces when it sends that request. */
export function watchSockets(): void {
  if (isWatching) return;
  isWatching = true;
  builtin("diagnostics_channel")?.subscribe("undici:client:sendHeaders", (message) => {
    const { request, socket } = message as { request: object; socket: Socket };
    sockets.set(request, socket);
  });
}

/** Aborts the request, and resets its connection. undici announces the failure during the abort, before it closes. */
export function withdraw(attempt: AbortController): void {
  const channels = builtin("diagnostics_channel");
  const reset = (message: object) => {
    try {
      sockets.get((message as { request: object }).request)?.resetAndDestroy();
    } catch {
      // This is no plain TCP connection, so undici closes it as usual.
    }
  };
  channels?.subscribe("undici:request:error", reset);
  attempt.abort(new Error("timed out"));
  channels?.unsubscribe("undici:request:error", reset);
}
