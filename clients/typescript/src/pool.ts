/**
 * Tells when a probe gets a connection. In a bounded pool it waits behind the long polls, which says nothing of the node.
 *
 * The `fetch` of Node.js is undici, which announces when it sends a request or opens a connection for it.
 * Another library announces nothing, so its probes never count as sent.
 */

import { builtin, process } from "./worker/runtime.js";

/** undici announces each new request here. Tracers listen, and add the headers of the caller's span. */
const CREATE = "undici:request:create";
/** The ids of the probes that listen there too. */
const listening = new Set<string>();
const CHANNELS = builtin("diagnostics_channel");
let hasTracer = false;

/** Returns whether anything besides a probe listens for new requests. While a probe does, the last answer stands. */
export function isTraced(): boolean {
  if (listening.size === 0) hasTracer = CHANNELS?.hasSubscribers(CREATE) ?? false;
  return hasTracer;
}

/** Calls `send` with the headers to add, and `onSent` when its request leaves the pool's queue. */
export async function sendThroughPool(
  send: (headers: Record<string, string>) => Promise<Response>,
  onSent: () => void,
  signal: AbortSignal,
): Promise<Response> {
  const channels = process?.versions?.undici ? CHANNELS : undefined;
  if (!channels) {
    onSent(); // Other runtimes don't show their pools.
    return await send({});
  }
  const id = crypto.randomUUID();
  const isOwn = ({ request }: { request?: { headers: unknown } }) => String(request?.headers).includes(id);
  let isDispatching = false;
  const listeners = Object.entries({
    [CREATE]: (message: object) => {
      isDispatching = isOwn(message);
      if (isDispatching) void Promise.resolve().then(() => (isDispatching = false));
    },
    // This names no request, but it directly follows the creation of the one that needs the connection.
    "undici:client:beforeConnect": () => isDispatching && onSent(),
    "undici:client:sendHeaders": (message: object) => isOwn(message) && onSent(),
  });
  const unsubscribe = () => {
    for (const [name, listener] of listeners) channels.unsubscribe(name, listener);
    listening.delete(id);
  };
  isTraced();
  listening.add(id);
  for (const [name, listener] of listeners) channels.subscribe(name, listener);
  signal.addEventListener("abort", unsubscribe);
  try {
    return await send({ "Probe-Id": id });
  } finally {
    unsubscribe();
  }
}
