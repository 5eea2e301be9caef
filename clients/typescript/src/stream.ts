/**
 * Reads a topic's stream. Each request names its position, so any node can serve it.
 *
 * The first request never waits. It turns "latest" into an offset, so that no retry can skip a message.
 */

import type { components } from "./api.js";
import { query } from "./encoding.js";
import { deliveriesOf } from "./json.js";
import type { Call } from "./transport.js";
import type { StreamOptions, StreamPage } from "./types.js";
import type { Reply } from "./verdict.js";

const WAIT_MS = 15_000;
const OFFSETS = new Map([
  ["earliest", "-1"],
  ["latest", "now"],
]);

/** Yields the first page, and then each page with a new offset. `ask` returns a reply with exact integers. */
export async function* streamPages<T>(
  path: string,
  ask: (call: Call) => Promise<Reply>,
  options: StreamOptions,
): AsyncGenerator<StreamPage<T>> {
  const { start = "earliest", follow = false, max, header, timeoutMs, signal } = options;
  const read = async (parameters: Parameters<typeof query>[0], waitMs?: number) => {
    const target = path + query({ ...parameters, waitMs, envelope: "true" });
    return pageOf<T>(await ask({ path: target, waitMs, timeoutMs, signal }));
  };
  const selection = { max, header: header && headerText(header) };
  const from = typeof start === "string" ? { offset: OFFSETS.get(start) ?? start } : { fromTime: start.toISOString() };
  // Without an end, publishers could prolong the reading for ever.
  const until = follow ? undefined : (await read({ offset: "now" })).offset;
  let page = await read({ ...from, ...selection, until });
  yield page;
  while (follow || !page.isUpToDate) {
    const { offset, isUpToDate } = page;
    page = isUpToDate
      ? await read({ offset, ...selection, live: "long-poll" }, WAIT_MS)
      : await read({ offset, ...selection, until });
    if (page.offset !== offset) yield page;
  }
}

function headerText([name, value]: readonly [string, string]): string {
  if (name.includes(":")) throw new TypeError("a stream can't select by a header whose name has a colon");
  return `${name}:${value}`;
}

/** The messages have the envelopes of a pull's deliveries, but no leases. */
function pageOf<T>({ body, text, headers }: Reply): StreamPage<T> {
  const deliveries = (body ?? []) as components["schemas"]["DeliveryAnswer"][];
  return {
    messages: deliveriesOf<T>({ deliveries }, `{"deliveries":${text}}`),
    offset: headers.get("Stream-Next-Offset") as string,
    isUpToDate: headers.has("Stream-Up-To-Date"),
  };
}
