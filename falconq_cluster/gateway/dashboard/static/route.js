// The address after "#" holds the state of a page, with its filter, order and position, so that links can be shared.

import { search } from "./api.js";

// Returns { path, query }: the segments of the path, and the parameters as an object.
export function currentRoute() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  return { path: path.split("/").filter(Boolean).map(decode), query: Object.fromEntries(new URLSearchParams(query)) };
}

function decode(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}

export const href = (...segments) => `#/${segments.map(encodeURIComponent).join("/")}`;

export const consumerHref = ({ topic, consumer }, status, filter = {}) => href("topics", topic, "consumers", consumer, ...(status ? [status] : [])) + search(filter);

// `messageId` is the job's latest message, which has another id after a redrive.
export const jobHref = ({ topic, consumer }, id, messageId = id) =>
  href("topics", topic, "messages", id) + search({ consumer, message: messageId === id ? "" : messageId });

// Returns the current address with these parameters changed; an empty value removes one.
export function hrefWith(changes) {
  const { path, query } = currentRoute();
  return href(...path) + search({ ...query, ...changes });
}
