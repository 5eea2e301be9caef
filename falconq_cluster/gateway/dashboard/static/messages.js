// Shows stored and delayed messages.

import { actionButton } from "./actions.js";
import { IN_LIST, get, request, search, settled, topicPath } from "./api.js";
import { make } from "./dom.js";
import { bytes, exact } from "./format.js";
import { Listing } from "./listing.js";
import { jobHref } from "./route.js";
import { listingView } from "./selection.js";
import { PAGE_SIZE, badge, card, cursorOf, cursorPager, empty, facts, filters, link, muted, refreshButton, searchBox, select, time, userText } from "./widgets.js";

const PREVIEW_CHARS = 200;
const HEX_BYTES = 4096;
const MERGED_PARTITIONS_MAX = 16; // Each partition costs a request, so larger topics are read one partition at a time.

export const readPartitions = (topic) => get(`topics/${encodeURIComponent(topic)}/partitions`);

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
    message.partitionKey !== null && ["Key", userText(message.partitionKey)],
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

// `describe` returns { when, note, moreFacts, actions } for a message.
export function messageList(messages, whenTitle, describe, checkbox = () => null) {
  const row = (message) => {
    const { when, note, moreFacts = [], actions } = describe(message);
    const summary = make(
      "summary",
      {},
      make("b", {}, message.id),
      make("span", { class: "name", title: message.partitionKey }, message.partitionKey === null ? muted("–") : userText(message.partitionKey)),
      make("span", { class: "name" }, message.priority),
      when,
      make("span", { class: "preview" }, note && badge(userText(note), "bad"), preview(message)),
    );
    return make("div", { class: "message-row", "data-key": message.id }, checkbox(message), make("details", { class: "message" }, summary, details(message, moreFacts, actions)));
  };
  const titles = ["ID", "Key", "Priority", whenTitle, "Message"].map((title) => make("span", {}, title));
  return make("div", { class: "messages" }, make("div", { class: "message-titles", "aria-hidden": "true" }, titles), messages.map(row));
}

export const jobLink = (owner, id, messageId) => link(jobHref(owner, id, messageId), "Open job", { class: "button" });

export const messagesTab = {
  title: "Messages",
  role: "consume",
  isStatic: true,
  async load({ topic }, query) {
    if (query.unique) return { job: await get(topicPath(topic, "unique"), { key: query.unique }) };
    const { partitions, error } = await readPartitions(topic);
    if (error) return { error };
    const chosen = partitions.filter(({ id }) => String(id) === query.partition);
    const shown = chosen.length ? chosen : partitions.length > MERGED_PARTITIONS_MAX ? partitions.slice(0, 1) : partitions;
    return settled(readPage(topic, shown, query, cursorOf(query)));
  },
  view(page, { topic, partitions }, query) {
    const numbers = Array.from({ length: partitions }, (_, id) => [String(id), `Partition ${id}`]);
    const controls = [
      filters(
        partitions > 1 && select({ name: "partition", "aria-label": "Partition" }, partitions > MERGED_PARTITIONS_MAX ? numbers : [["", "All partitions"], ...numbers]),
        select({ name: "order", "aria-label": "Order", disabled: Boolean(query.at) }, [["", query.at ? "Oldest first" : "Newest first"], ["oldest", "Oldest first"]]),
        make("label", {}, "From", make("input", { name: "at", type: "datetime-local", step: 1, value: query.at })),
        searchBox("Unique key", "unique"),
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
    const describe = (message) => ({ when: time(message.timestamp), actions: jobLink({ topic }, message.id) });
    const list = page.messages.length ? messageList(page.messages, "Published", describe) : empty("There are no messages here.");
    return card("Messages", controls, list, cursorPager(page.next));
  },
};

export const delayedTab = {
  title: "Delayed",
  role: "consume",
  isStatic: true,
  load: ({ topic }, query) => Listing.read({ path: topicPath(topic, "delayed-messages"), field: "messages" }, cursorOf(query)),
  view(listing, { topic }) {
    const actions = ["hastenMessages", "cancelMessages"];
    const describe = (message) => ({
      when: time(message.dueAt),
      actions: [jobLink({ topic }, message.id), actions.map((action) => actionButton(action, { topic, id: message.id }))],
    });
    const rows = (messages, checkbox) => messageList(messages, "Due", describe, checkbox);
    const list = listingView(listing, { actions, target: { topic }, none: "No message is delayed.", rows });
    return card("Delayed messages", [muted("In the order of publishing"), refreshButton()], list);
  },
};
