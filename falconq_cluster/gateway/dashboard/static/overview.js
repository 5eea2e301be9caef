// The first page shows what is wrong, and whether the workers are catching up.

import { IN_LIST, get, shard } from "./api.js";
import { activityCharts } from "./charts.js";
import { eventsCard, membersCard } from "./cluster.js";
import { bytes, count, number } from "./format.js";
import { NO_CONSUMERS, NO_TOPICS, consumerTable, topicTable } from "./lists.js";
import { href } from "./route.js";
import { scheduleTable } from "./schedules.js";
import { store } from "./store.js";
import { card, columns, empty, link, muted, pageTitle, tile, tiles } from "./widgets.js";

const CONSUMERS_SHOWN = 6;
const TOPICS_SHOWN = 4;
const SCHEDULES_SHOWN = 4;

// `links` has the address behind each tile that leads somewhere.
export function totalTiles(totals, links) {
  const { needingAttention, skippingSchedules, deadLetters, topicsNeedingAttention: topicCount = 0 } = totals;
  const total = topicCount + needingAttention + skippingSchedules;
  const address = topicCount ? links.topics : skippingSchedules && !needingAttention ? links.schedules : links.attention;
  const kinds = [topicCount && count(topicCount, "topic"), count(needingAttention, "consumer"), skippingSchedules && count(skippingSchedules, "schedule")];
  const among = total > needingAttention ? kinds.filter(Boolean).join(", ") : `of ${count(totals.consumers, "consumer")}`;
  return tiles(
    tile("Need attention", number(total), among, { tone: total ? "warn" : "", address }),
    tile("Backlog", number(totals.backlog), "undelivered or to be retried", { address: links.backlog }),
    tile("In flight", number(totals.inFlight), "not acknowledged yet", { address: links.inFlight }),
    tile("Delayed", number(totals.delayed), "not due yet", { address: links.delayed }),
    tile("Dead letters", number(deadLetters), "failed messages", { tone: deadLetters ? "bad" : "", address: links.deadLetters }),
    tile("Stored", number(totals.stored), `${bytes(totals.storedBytes)} with outcomes`, { address: links.stored }),
  );
}

const LINKS = {
  attention: "#/consumers?status=needs_attention",
  topics: "#/topics?status=needs_attention",
  schedules: "#/schedules?status=needs_attention",
  backlog: "#/consumers?sort=backlog",
  inFlight: "#/consumers?sort=inFlight",
  delayed: "#/topics?sort=delayed",
  deadLetters: "#/topics?sort=deadLetters",
  stored: "#/topics?sort=stored",
};

export const overviewPage = {
  load: () =>
    Promise.all([
      get("v1/cluster/activity"),
      get("v1/cluster/consumers", { max: CONSUMERS_SHOWN }),
      get("v1/cluster/topics", { max: TOPICS_SHOWN }),
      store.may("consume") ? get("v1/cluster/schedules", { status: "needs_attention", max: SCHEDULES_SHOWN }, IN_LIST) : {},
    ]),
  view: ([activity, consumers, topics, { schedules }]) => [
    pageTitle("Overview", { notes: topics.error ? null : muted(`${count(topics.total, "topic")} on ${count(store.cluster.nodes.length, "node")}${shard.shown ? ` of ${shard.shown}` : ""}`) }),
    activity.error ? empty(activity.error) : [totalTiles(activity.totals, LINKS), activityCharts(activity)],
    card("Consumers, worst first", link(href("consumers"), "All consumers"), consumerTable(consumers, { none: NO_CONSUMERS })),
    schedules?.length > 0 && card("Schedules that need attention", link(href("schedules"), "All schedules"), scheduleTable(schedules, { showsTopic: true })),
    columns(
      card("Topics, worst first", link(href("topics"), "All topics"), topicTable(topics, { none: NO_TOPICS, isShort: true })),
      membersCard({ isShort: true }),
    ),
    eventsCard(store.events),
  ],
};
