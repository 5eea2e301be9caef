// Shows the stored messages of a topic.

import { IN_LIST, get, request, search, settled, topicPath } from "./api.js";
import { make } from "./dom.js";
import { bytes, exact } from "./format.js";
import { partitionCards } from "./partitions.js";
import { jobHref } from "./route.js";
import { store } from "./store.js";
import { PAGE_SIZE, card, cursorOf, cursorPager, empty, facts, filters, link, muted, refreshButton, searchBox, select, time, userKey } from "./widgets.js";

const PREVIEW_CHARS = 200;
const HEX_BYTES = 4096;
const MERGED_PARTITIONS_MAX = 16; // Each partition costs a request, so larger topics are read one partition at a time.

// Reading.

const peek = async (topic, parameters) =>
  (await request(`topic/${encodeURIComponent(topic)}/peek${search(parameters)}`, IN_LIST)).messages;

// Returns the last page of messages before an offset. Offsets have gaps, and a response may end early at its size limit.
async function readBefore(topic, { id, firstOffset }, end) {
  let found = [];
  for (let span = PAGE_SIZE + 1; found.length <= PAGE_SIZE && end > firstOffset; span *= 2) {
    const start = Math.max(firstOffset, end - span);
    let part = [];
    for (let offset = start; offset < end; ) {
      const batch = await peek(topic, { partitionID: id, offset, max: Math.min(end - offset, 500) });
      part = [...part, ...batch.filter((message) => message.offset < end)].slice(-PAGE_SIZE - 1);
      offset = batch.length ? batch.at(-1).offset + 1 : end;
    }
    [found, end] = [[...part, ...found], start];
  }
  return found;
}

// Merges partitions by time. The cursor has an offset for each partition, at which the next page continues.
async function readPage(topic, partitions, { order, at }, cursor) {
  const isForward = order === "oldest" || Boolean(at);
  const offsets = cursor?.split(".").map(Number) ?? partitions.map((each) => (isForward ? each.firstOffset : each.nextOffset));
  const from = at && new Date(at).toJSON();
  const read = (partition, index) =>
    isForward
      ? peek(topic, { partitionID: partition.id, offset: offsets[index], at: from, max: PAGE_SIZE + 1 })
      : readBefore(topic, partition, offsets[index]);
  const parts = await Promise.all(partitions.map(read));
  const all = parts.flat().sort((a, b) => Date.parse(a.timestamp) - Date.parse(b.timestamp) || a.offset - b.offset);
  const messages = (isForward ? all : all.reverse()).slice(0, PAGE_SIZE);
  for (const { partitionID, offset } of messages) offsets[partitions.findIndex(({ id }) => id === partitionID)] = offset + isForward;
  const hasRest = isForward && parts.some((part, index) => part.length && offsets[index] < partitions[index].nextOffset);
  return { messages, next: messages.length && (all.length > PAGE_SIZE || hasRest) ? offsets.join(".") : null };
}

// Showing.

function storedBytes({ message, headers }) {
  const binary = headers?.encoding === "base64" && decodeBase64(message);
  if (!binary) return { size: new Blob([message]).size, text: message };
  const lines = [];
  for (let start = 0; start < Math.min(binary.length, HEX_BYTES); start += 16) {
    const part = [...binary.slice(start, start + 16)];
    const hex = part.map((character) => character.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
    lines.push(`${start.toString(16).padStart(4, "0")}  ${hex.padEnd(47)}  ${part.join("").replace(/[^ -~]/g, ".")}`);
  }
  if (binary.length > HEX_BYTES) lines.push(`… and ${bytes(binary.length - HEX_BYTES)} more`);
  return { size: binary.length, text: lines.join("\n") };
}

// A publisher may set the header "encoding" on any message, so the body need not be base64.
function decodeBase64(json) {
  try {
    return json.startsWith('"') ? atob(JSON.parse(json)) : null;
  } catch {
    return null;
  }
}

export function details(message, moreFacts, actions) {
  const publishedAt = message.publishedAt ?? message.timestamp;
  const properties = [
    ["ID", message.id],
    ["Priority", message.priority],
    message.partitionKey !== null && ["Key", userKey(message.partitionKey)],
    Number.isInteger(message.partitionID) && ["Partition", message.partitionID],
    Number.isInteger(message.offset) && ["Offset", exact(message.offset)],
    publishedAt && ["Published", time(publishedAt)],
    message.dueAt && ["Due", time(message.dueAt)],
    message.expiresAt && ["Expires", time(message.expiresAt)],
    ...moreFacts,
  ];
  if (message.hasMessage === false) return make("div", { class: "details" }, make("p", {}, "The message and its headers are no longer stored."), facts(properties));
  const { size, text } = storedBytes(message);
  const headers = Object.entries(message.headers ?? {});
  return make(
    "div",
    { class: "details" },
    make("div", {}, make("h3", {}, "Stored bytes ", muted(bytes(size))), make("pre", { tabindex: "0" }, text), make("div", { class: "actions" }, actions)),
    make("div", {}, make("h3", {}, "Headers"), headers.length ? facts(headers) : muted("None"), make("h3", {}, "Properties"), facts(properties)),
  );
}

export const preview = ({ message, hasMessage }) => (hasMessage === false ? muted("No longer stored") : make("code", {}, message.slice(0, PREVIEW_CHARS)));

export function messageList(topic, messages) {
  const row = (message) => {
    const summary = make(
      "summary",
      {},
      make("b", {}, message.id),
      make("span", { class: "name", title: message.partitionKey }, message.partitionKey === null ? muted("–") : userKey(message.partitionKey)),
      make("span", { class: "name" }, message.priority),
      time(message.timestamp),
      make("span", { class: "preview" }, preview(message)),
    );
    const jobLink = link(jobHref({ topic }, message.id), "Open job", { class: "button" });
    return make("details", { class: "message", "data-key": message.id }, summary, details(message, [], jobLink));
  };
  const titles = ["ID", "Key", "Priority", "Published", "Message"].map((title) => make("span", {}, title));
  return make("div", { class: "messages" }, make("div", { class: "message-titles", "aria-hidden": "true" }, titles), messages.map(row));
}

async function readMessages(topic, partitions, query) {
  if (query.unique) return { job: await get(topicPath(topic, "unique"), { key: query.unique, partitionKey: query.key }) };
  const chosen = partitions.filter(({ id }) => String(id) === query.partition);
  const shown = chosen.length ? chosen : partitions.length > MERGED_PARTITIONS_MAX ? partitions.slice(0, 1) : partitions;
  return settled(readPage(topic, shown, query, cursorOf(query)));
}

function messagesCard(page, { topic, partitions }, query) {
  const numbers = Array.from({ length: partitions }, (_, id) => [String(id), `Partition ${id}`]);
  const controls = [
    filters(
      partitions > 1 && select({ name: "partition", "aria-label": "Partition" }, partitions > MERGED_PARTITIONS_MAX ? numbers : [["", "All partitions"], ...numbers]),
      select({ name: "order", "aria-label": "Order", disabled: Boolean(query.at) }, [["", query.at ? "Oldest first" : "Newest first"], ["oldest", "Oldest first"]]),
      make("label", {}, "From", make("input", { name: "at", type: "datetime-local", step: 1, value: query.at })),
      searchBox("Unique key", "unique"),
      // Several partition keys can have the same unique key, and the node then asks for one of them.
      Boolean(query.unique) && searchBox("Partition key", "key"),
    ),
    make(
      "form",
      { class: "filters", "data-do": "find", "data-topic": topic },
      make("input", { name: "id", placeholder: "ID, such as 52.0", "aria-label": "Message ID", required: true, autocomplete: "off", size: 14 }),
      make("button", {}, "Find"),
    ),
    refreshButton(),
  ];
  if (page.job) return card("Messages", controls, empty(page.job.id ? link(jobHref({ topic }, page.job.id), `Open job ${page.job.id}`) : page.job.error));
  const list = page.messages.length ? messageList(topic, page.messages) : empty("There are no messages here.");
  return card("Messages", controls, list, cursorPager(page.next));
}

export const messagesTab = {
  title: "Messages",
  isStatic: true,
  async load({ info: { topic } }, query) {
    const { partitions, error } = await get(`topics/${encodeURIComponent(topic)}/partitions`);
    const page = !error && store.may("consume", topic) && (await readMessages(topic, partitions, query));
    return { partitions, page, error: error ?? page.error };
  },
  view: ({ partitions, page }, { info }, query) => [page && messagesCard(page, info, query), partitionCards(partitions, info)],
};
