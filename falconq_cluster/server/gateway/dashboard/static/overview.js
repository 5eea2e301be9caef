// The first page shows what is wrong, and whether the workers are catching up.

import { IN_LIST, get, shard } from "./api.js";
import { activityCharts } from "./charts.js";
import { eventsCard, membersCard } from "./cluster.js";
import { bytes, count, number } from "./format.js";
import { NO_TOPICS, readTopics, topicTable } from "./lists.js";
import { href } from "./route.js";
import { scheduleTable } from "./schedules.js";
import { store } from "./store.js";
import { card, columns, empty, link, muted, pageTitle, tile, tiles } from "./widgets.js";

const TOPICS_SHOWN = 10;
const SCHEDULES_SHOWN = 4;

// The node counts jobs only where the token has the role consume, so such a figure may be unknown, or cover some topics.
function jobsTile(name, total, note, { topic, ...options }) {
  if (!total && !store.may("consume", topic)) return tile(name, "–", "needs the role consume");
  const patterns = topic ? [topic] : ["publish", "manage", "track"].flatMap((role) => store.roles[role] ?? []);
  return tile(name, number(total), patterns.every((each) => store.may("consume", each)) ? note : "or more, in topics without consume", options);
}

// `links` has the address behind each tile that leads somewhere. `topic` is missing for the totals of all topics.
export const totalTiles = (totals, [troubledCount, among], links, topic) =>
  tiles(
    jobsTile("Need attention", troubledCount, `of ${among}`, { topic, tone: troubledCount ? "warn" : "", address: links.attention }),
    jobsTile("Backlog", totals.backlog, "waiting or retrying", { topic, address: links.backlog }),
    jobsTile("Running", totals.inFlight, "held by workers", { topic, address: links.inFlight }),
    tile("Delayed", number(totals.delayed), "not due yet", { address: links.delayed }),
    tile("Dead", number(totals.deadLetters), "failed for good", { tone: totals.deadLetters ? "bad" : "", address: links.deadLetters }),
    tile("Stored", number(totals.stored), `${bytes(totals.storedBytes)} with outcomes`, { address: links.stored }),
  );

const LINKS = {
  attention: "#/topics?status=needs_attention",
  backlog: "#/topics?sort=backlog",
  inFlight: "#/topics?sort=inFlight",
  delayed: "#/topics?sort=delayed",
  deadLetters: "#/topics?sort=deadLetters",
  stored: "#/topics?sort=storedBytes",
};

export const overviewPage = {
  load: () =>
    Promise.all([
      get("v1/cluster/activity"),
      readTopics({ max: TOPICS_SHOWN }),
      store.may("consume") ? get("v1/cluster/schedules", { status: "needs_attention", max: SCHEDULES_SHOWN }, IN_LIST) : {},
    ]),
  view([activity, topics, { schedules }]) {
    const all = topics.error ? "the topics" : count(topics.total, "topic");
    return [
      pageTitle("Overview", { notes: topics.error ? null : muted(`${all} on ${count(store.cluster.nodes.length, "node")}${shard.shown ? ` of ${shard.shown}` : ""}`) }),
      activity.error ? empty(activity.error) : totalTiles(activity.totals, [activity.totals.unhealthyTopics, all], LINKS),
      card("Topics, worst first", link(href("topics"), "All topics"), topicTable(topics, { none: NO_TOPICS })),
      schedules?.length > 0 && card("Schedules that need attention", link(href("schedules"), "All schedules"), scheduleTable(schedules, { showsTopic: true })),
      !activity.error && activityCharts(activity),
      columns(membersCard({ isShort: true }), eventsCard(store.events)),
    ];
  },
};
