// The page of one topic. Each tab loads and shows its own data below a common title.

import { actionButton } from "./actions.js";
import { get, topicPath } from "./api.js";
import { activityCharts, track } from "./charts.js";
import { deadLettersTab } from "./dead_letters.js";
import { make } from "./dom.js";
import { bytes, count, duration, exact, number } from "./format.js";
import { NO_CONSUMERS, consumerTable, listQuery } from "./lists.js";
import { delayedTab, messagesTab, readPartitions } from "./messages.js";
import { totalTiles } from "./overview.js";
import { fillMeter, roomBadges, roomNotice } from "./room.js";
import { href } from "./route.js";
import { schedulesTab } from "./schedules.js";
import { loadSchema, settingsFields } from "./settings.js";
import { store } from "./store.js";
import { badge, card, dimZero, empty, facts, filters, link, muted, offsetPager, pageTitle, searchBox, table } from "./widgets.js";

const sum = (values) => values.reduce((total, value) => total + value, 0);

// Shows a count for each priority, the most urgent first.
export function priorityTable(levels, title, countOf, tone, ...moreColumns) {
  const most = Math.max(1, ...levels.map(countOf));
  const columns = [
    { title: "Priority", cell: (level) => make("span", { class: "name", title: level }, level) },
    { title: "Share", class: "wide", cell: (level) => track([tone, countOf(level) / most]) },
    { title, class: "n", cell: (level) => dimZero(countOf(level)) },
    ...moreColumns,
  ];
  return table(columns, levels.toReversed(), { key: (level) => level });
}

const overviewTab = {
  title: "Overview",
  load: ({ topic }, query) =>
    Promise.all([get("v1/cluster/activity", { topic }), get("v1/cluster/consumers", { ...listQuery(query), topic })]),
  view([activity, page], { topic }, query) {
    const tab = (name) => store.may("consume", topic) && href("topics", topic, name);
    const links = { delayed: tab("delayed"), deadLetters: tab("dead-letters"), stored: tab("messages"), schedules: tab("schedules") };
    const none = !store.may("consume", topic) ? "The token lacks the role consume for this topic." : query.filter ? "No consumer matches." : NO_CONSUMERS;
    return [
      activity.error ? empty(activity.error) : [totalTiles(activity.totals, links), activityCharts(activity)],
      card(
        "Consumers",
        filters(searchBox("Filter by name")),
        consumerTable(page, { none, isSortable: true, showsTopic: false }),
        offsetPager(page.consumers?.length, page.total),
      ),
    ];
  },
};

const partitionsTab = {
  title: "Partitions",
  load: ({ topic }) => readPartitions(topic),
  view({ partitions }, { topic, levels, stored: { outcomeBytes } }) {
    const name = ({ id }) => (store.may("consume", topic) ? link(`${href("topics", topic, "messages")}?partition=${id}`, `Partition ${id}`) : `Partition ${id}`);
    const columns = [
      { title: "Partition", class: "first", cell: name },
      { title: "First offset", class: "n", cell: (row) => exact(row.firstOffset) },
      { title: "Next offset", class: "n", cell: (row) => exact(row.nextOffset) },
      { title: "Stored", class: "n", cell: (row) => dimZero(sum(Object.values(row.depth))) },
      { title: "Size of messages", class: "n", cell: (row) => bytes(row.bytes) },
    ];
    const stored = (level) => sum(partitions.map((row) => row.depth[level] ?? 0));
    return [
      card("Offsets", outcomeBytes > 0 && muted(`The outcomes of jobs take another ${bytes(outcomeBytes)}`), table(columns, partitions, { key: (row) => row.id })),
      card("Stored by priority", muted("Most urgent first"), priorityTable(levels, "Stored", stored, "published")),
    ];
  },
};

// The form keeps the version that it was filled from, so that it can't overwrite somebody else's change.
const settingsTab = {
  title: "Settings",
  isStatic: true,
  load: async (info) => ({ ...(await loadSchema()), info, queue: info.sqsQueue && (await get(topicPath(info.topic, "sqs-queue"))) }),
  view({ schema, info, queue }) {
    const mayEdit = store.may("manage", info.topic);
    const form = make(
      "form",
      { class: "settings", "data-do": "submit", "data-action": "saveSettings", "data-topic": info.topic, "data-version": info.version, "data-keep": true, "data-key": info.version },
      settingsFields(schema, info, { mayEdit }),
      make("div", { class: "buttons" }, make("p", { class: "error", role: "alert" }), mayEdit && make("button", { class: "primary" }, "Save changes")),
    );
    const note = muted("SQS clients follow these instead of leaseMs, retry, maxDeliveries and deadLetterTopic");
    return [
      queue && card("SQS attributes", note, queue.error ? empty(queue.error) : facts(Object.entries(queue.attributes))),
      card("Settings", mayEdit ? null : muted("Changing them needs the role manage."), form),
    ];
  },
};

const TABS = {
  "": overviewTab,
  messages: messagesTab,
  delayed: delayedTab,
  schedules: schedulesTab,
  "dead-letters": deadLettersTab,
  partitions: partitionsTab,
  settings: settingsTab,
};
const tabOf = (path) => (Object.hasOwn(TABS, path[2]) ? TABS[path[2]] : overviewTab);

export const topicPage = {
  async load({ path, query }, previous) {
    const tab = tabOf(path);
    const [info, { topics }] = await Promise.all([get(topicPath(path[1])), get("v1/cluster/topics", { topic: path[1] })]);
    if (info.error) return { info, data: previous?.data };
    const isLoaded = tab.isStatic && previous?.data && !previous.data.error;
    return { info, row: topics?.[0], data: isLoaded ? previous.data : await tab.load(info, query) };
  },

  view({ info, row, data }, { path, query }) {
    const [topic, current, trail] = [path[1], tabOf(path), [["Topics", href("topics")]]];
    if (info.error) return [pageTitle(topic, { trail }), empty(info.error)];
    const [queue, hasOutcomes] = [info.sqsQueue, info.stored.outcomeBytes > 0];
    const summary = [
      count(info.partitions, "partition"),
      `${info.levels.length} ${info.levels.length === 1 ? "priority" : "priorities"}`,
      info.retention.ms ? `retention ${duration(info.retention.ms)}` : "no age limit",
      ...(info.retention.bytes ? [`at most ${bytes(info.retention.bytes)}`] : []),
      ...(info.retention.messages ? [`at most ${count(info.retention.messages, "message")}`] : []),
      queue ? `visibility timeout ${duration(queue.visibilityTimeoutMs)}` : `lease ${duration(info.leaseMs)}`,
      ...(queue?.deadLetterQueue ? [`to ${queue.deadLetterQueue} after ${count(queue.maxReceiveCount, "receive")}`] : []),
      ...(hasOutcomes ? [`outcomes ${bytes(info.stored.outcomeBytes)}`] : []),
    ];
    const kinds = [queue && badge(queue.fifo ? "SQS FIFO queue" : "SQS queue", "info"), queue?.isDeadLetterQueue && badge("Dead-letter queue")];
    const lostCount = info.stored.lostDeadLetters;
    const notes = [
      kinds,
      info.workQueue && badge("Work queue", "info"),
      info.holdsDeadLetters && badge("Dead-letter topic"),
      roomBadges(row),
      lostCount > 0 && badge(`${count(lostCount, "dead letter")} lost`, "bad"),
      typeof row?.fill === "number" && fillMeter(row),
      muted(summary.join(" · ")),
    ];
    // Above a list of dead letters, "Purge" and "Delete topic" would seem to mean those.
    const names = current === deadLettersTab ? [] : [!info.holdsDeadLetters && "publish", "purge", hasOutcomes && "deleteOutcomes", "deleteTopic"];
    const actions = names.map((name) => name && actionButton(name, { topic }));
    const tabs = Object.entries(TABS)
      .filter(([, tab]) => (!tab.role || store.may(tab.role, topic)) && !([deadLettersTab, schedulesTab].includes(tab) && info.holdsDeadLetters))
      .map(([name, tab]) => {
        const text = [tab.title, tab === deadLettersTab && info.deadLetters > 0 && badge(number(info.deadLetters), "bad")];
        return link(href("topics", topic, name), text, { "aria-current": tab === current && "page" });
      });
    return [
      pageTitle(topic, { trail, notes, actions }),
      make("nav", { class: "tabs", "aria-label": "Topic" }, tabs),
      roomNotice(topic, row),
      data.error ? empty(data.error) : current.view(data, info, query),
    ];
  },
};
