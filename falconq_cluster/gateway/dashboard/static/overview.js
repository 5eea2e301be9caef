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

// `links` has the address behind each tile that leads somewhere.
export const totalTiles = (totals, [troubledCount, among], links) =>
  tiles(
    tile("Need attention", number(troubledCount), `of ${among}`, { tone: troubledCount ? "warn" : "", address: links.attention }),
    tile("Backlog", number(totals.backlog), "waiting or retrying", { address: links.backlog }),
    tile("Running", number(totals.inFlight), "held by workers", { address: links.inFlight }),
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
