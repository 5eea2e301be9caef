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

// An owner of jobs is { topic, consumer, sole }, where `sole` tells that the topic has no other consumer.
// Such a queue goes by the name of its topic, in texts and in addresses.
const namedConsumer = ({ consumer, sole }) => (sole ? undefined : consumer);
export const nameOf = (owner) => namedConsumer(owner) ?? owner.topic;

export function tabHref(owner, tab, filter = {}) {
  const consumer = namedConsumer(owner);
  return href("topics", owner.topic, ...(consumer ? ["consumers", consumer] : []), ...(tab ? [tab] : [])) + search(filter);
}

// `messageId` is the job's latest message, which has another id after a dead job was retried.
export const jobHref = (owner, id, messageId = id) =>
  href("topics", owner.topic, "messages", id) + search({ consumer: namedConsumer(owner), message: messageId === id ? "" : messageId });

// Returns the current address with these parameters changed; an empty value removes one.
export function hrefWith(changes) {
  const { path, query } = currentRoute();
  return href(...path) + search({ ...query, ...changes });
}
