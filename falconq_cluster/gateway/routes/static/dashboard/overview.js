// The first view: the members, all topics and all consumers, as the node last answered.

import { levelRates, levels, meter, sparkline } from "./charts.js";
import { deed } from "./actions.js";
import { bytes, clock, duration, make, micros, number, rate, sum } from "./dom.js";

const BAD = /_(lost|low|given_up|differ|begun|stepped_down)$/;
const EVENTS_SHOWN = 50;
const LAGGING_MS = 10000; // A consumer whose oldest message has waited longer is marked.

export function overview(store) {
  return [tiles(store), nodes(store), consumers(store), topics(store), events(store.events)];
}

export const heading = (title, ...more) => make("div", { class: "heading" }, make("h2", {}, title), more);

// What is wrong, the worst first; empty when all is well.
export function troubles({ cluster, refusal }) {
  const found = refusal ? [`Topics are not up to date: ${refusal}.`] : [];
  if (!cluster) return found;
  if (!cluster.leader) found.push("There is no leader: writes are refused until one is elected.");
  const gone = cluster.nodes.filter((node) => !node.connected).map((node) => node.id);
  if (gone.length) found.push(`${cluster.node} can't reach ${gone.join(" and ")}.`);
  found.push(
    ...cluster.nodes
      .filter((node) => node.diskLow)
      .map((node) => `The disk of ${node.id} is low. Publishing ends once the nodes with room are no majority.`),
  );
  if (!cluster.ready) found.push(...cluster.reasons.map((reason) => `${cluster.node} is not ready: ${reason}.`));
  return found;
}

function tiles(store) {
  const details = [...store.details.values()];
  const known = (part) => details.filter((each) => each[part]);
  const all = known("consumers").flatMap((each) => each.consumers);
  const series = details.map((each) => each.rate.values);
  const longest = Math.max(0, ...series.map((values) => values.length));
  const rates = Array.from({ length: longest }, (_, place) =>
    sum(series.map((values) => values[values.length - longest + place] ?? 0)),
  );
  const spanMs = Math.max(0, ...details.map((each) => each.rate.spanMs));
  const isPart = store.next || store.after || details.some((each) => each.moreConsumers);
  const part = isPart ? "on this page" : "in all topics";
  const lag = sum(all.flatMap((consumer) => Object.values(consumer.lag)));
  const dead = sum(store.topics.filter((topic) => !topic.holdsDeadLetters).map((topic) => topic.deadLetters));
  return make(
    "section",
    { class: "tiles", "aria-label": `Totals ${part}` },
    tile("Published", rate(rates.at(-1)), "per second", sparkline({ values: rates, spanMs }, rate)),
    tile(
      "Kept",
      number(sum(store.topics.map((topic) => topic.stored.messages))),
      bytes(sum(store.topics.map((topic) => topic.stored.bytes))),
    ),
    tile("Lag", number(lag), "not delivered yet"),
    tile("In flight", number(sum(all.map((consumer) => consumer.inFlight))), "delivered, not settled"),
    tile("Dead letters", number(dead), dead ? "to look at" : "none", null, dead ? "bad" : ""),
    isPart ? make("span", { class: "whole muted" }, "Of the topics and consumers on this page; there are more.") : null,
  );
}

export const tile = (name, value, unit, picture = null, kind = "") =>
  make(
    "div",
    { class: `tile ${kind}` },
    make("span", { class: "name" }, name),
    make("b", {}, value),
    make("span", { class: "muted" }, unit),
    picture,
  );

function nodes({ cluster, events: happened }) {
  if (!cluster) return null;
  const election = happened.find((event) => event.event === "leader_changed");
  const facts = [
    ["term", cluster.term],
    ["committed", number(cluster.commitIndex)],
    ["cluster version", cluster.clusterVersion],
  ];
  return make(
    "section",
    { "aria-label": "Nodes" },
    heading(
      "Nodes",
      facts.map(([name, value]) => make("span", { class: "fact" }, name, " ", make("b", {}, value))),
    ),
    election && election.node === cluster.leader
      ? make("p", { class: "election", "data-key": election.id }, `At ${clock(election.at)}, ${election.text}.`)
      : null,
    cluster.awaitedUpgrades.length
      ? make(
          "p",
          { class: "note" },
          `The cluster's version rises when ${cluster.awaitedUpgrades.join(", ")} can read the next one.`,
        )
      : null,
    make(
      "ul",
      { class: "nodes" },
      cluster.nodes.map((member) => node(member, cluster)),
    ),
  );
}

// A member with an address for operators serves this page only there.
export const pageAddress = (member) => member.report?.adminAddress ?? member.httpAddress;

export const nodeLink = (id) => make("a", { href: `#/nodes/${encodeURIComponent(id)}` }, id);

export function role(member, cluster) {
  const state = member.id === cluster.leader ? "leader" : (member.state ?? "unknown");
  return make("span", { class: `badge ${state}` }, state);
}

// Only the leader knows it, and tells the others.
export const lagOf = (member, cluster) =>
  cluster.nodes.find((each) => each.id === cluster.leader)?.report?.lagsMs[member.id];

export const leadAction = (member, cluster) =>
  member.id === cluster.leader || !member.connected
    ? null
    : make("span", { class: "actions" }, deed("lead", "Make it the leader", { node: member.id }));

function node(member, cluster) {
  const kind = member.id === cluster.leader ? "leads" : member.connected ? "" : "gone";
  const report = member.connected ? member.report : null;
  return make(
    "li",
    { class: `node ${kind}`, "data-key": member.id },
    make("div", { class: "who" }, make("h3", {}, nodeLink(member.id)), role(member, cluster), leadAction(member, cluster)),
    make(
      "dl",
      {},
      fact("release", member.version ?? "–"),
      fact("replication lag", duration(lagOf(member, cluster))),
      fact("sync time", micros(report?.syncUs)),
      fact(member.diskLow ? make("b", { class: "warn" }, "disk is low") : "disk", report ? disk(report.disk) : "–"),
      !member.connected && member.report ? fact("last heard", `${duration(member.report.ageMs)} ago`) : null,
    ),
    report?.reasons.length
      ? make(
          "ul",
          { class: "reasons" },
          report.reasons.map((reason) => make("li", {}, reason)),
        )
      : null,
  );
}

export const fact = (name, value) => make("div", {}, make("dt", {}, name), make("dd", {}, value));

export function disk({ freeBytes, sizeBytes }) {
  const share = sizeBytes ? 1 - freeBytes / sizeBytes : 0;
  const used = `${Math.round(share * 100)} % used`;
  return [`${used}, ${bytes(freeBytes)} free`, meter(share, `${used} of ${bytes(sizeBytes)}`)];
}

export function table(label, columns, rows, none) {
  if (!rows.length) return make("p", { class: "empty" }, none);
  return make(
    "div",
    { class: "scroll", tabindex: "0", role: "region", "aria-label": label },
    make(
      "table",
      {},
      make(
        "thead",
        {},
        make(
          "tr",
          {},
          columns.map(([name, kind = ""]) => make("th", { scope: "col", class: kind }, name)),
        ),
      ),
      make(
        "tbody",
        {},
        rows.map(({ key, cells, kind = "" }) =>
          make(
            "tr",
            { "data-key": key, class: kind },
            cells.map((cell, place) =>
              make(
                place ? "td" : "th",
                { class: columns[place][1] ?? "", ...(place ? { "data-label": columns[place][0] } : { scope: "row" }) },
                cell,
              ),
            ),
          ),
        ),
      ),
    ),
  );
}

function topics(store) {
  const rows = store.topics.map((topic) => {
    const known = store.details.get(topic.topic);
    return {
      key: topic.topic,
      cells: [
        [
          make("a", { href: `#/topics/${encodeURIComponent(topic.topic)}` }, topic.topic),
          topic.holdsDeadLetters ? make("span", { class: "badge" }, "dead letters") : null,
        ],
        levelRates(known.rates, topic.levels),
        levels(known.depth, topic.levels),
        number(topic.stored.messages),
        bytes(topic.stored.bytes),
        topic.partitions,
        topic.deadLetters ? make("b", { class: "warn" }, number(topic.deadLetters)) : "0",
      ],
    };
  });
  const columns = [
    ["topic"],
    ["published/s, by priority"],
    ["kept, by priority", "wide"],
    ["messages", "n"],
    ["size", "n"],
    ["partitions", "n"],
    ["dead letters", "n"],
  ];
  const pages = [
    store.after ? make("button", { type: "button", "data-do": "first-page" }, "First page") : null,
    store.next ? make("button", { type: "button", "data-do": "next-page" }, "Next page") : null,
  ];
  return make(
    "section",
    { "aria-label": "Topics" },
    heading("Topics", pages),
    table("Topics", columns, rows, "There are no topics yet. Publishing to one creates it."),
  );
}

export function consumerRow(topic, consumer, series, { isOfTopic = false } = {}) {
  const ages = Object.values(consumer.oldestAgeMs).filter((age) => age !== null);
  const lag = sum(Object.values(consumer.lag));
  return {
    key: `${topic.topic} ${consumer.consumer}`,
    cells: [
      isOfTopic
        ? consumer.consumer
        : [
            make("a", { href: `#/topics/${encodeURIComponent(topic.topic)}` }, topic.topic),
            make("span", { class: "muted" }, " / "),
            consumer.consumer,
          ],
      consumer.paused
        ? make("span", { class: "badge paused" }, "paused")
        : Math.max(...ages) >= LAGGING_MS
          ? make("span", { class: "badge lagging" }, "active, lags")
          : make("span", { class: "badge active" }, "active"),
      make("div", { class: "trend" }, sparkline(series?.endingAt(lag) ?? { values: [] }, number), make("b", {}, number(lag))),
      levels(consumer.lag, topic.levels),
      ages.length ? duration(Math.max(...ages)) : "–",
      `${number(consumer.inFlight)} of ${number(consumer.maxInFlight ?? topic.maxInFlight)}`,
      number(consumer.returned),
    ],
  };
}

export const CONSUMER_COLUMNS = [
  ["consumer"],
  ["state"],
  ["lag"],
  ["lag, by priority", "wide"],
  ["oldest", "n"],
  ["in flight", "n"],
  ["to redeliver", "n"],
];

function consumers(store) {
  const rows = store.topics.flatMap((topic) => {
    const known = store.details.get(topic.topic);
    return (known?.consumers ?? []).map((consumer) => consumerRow(topic, consumer, known.lags.get(consumer.consumer)));
  });
  const cut = [...store.details].filter(([, known]) => known.moreConsumers).map(([name]) => name);
  const isHidden =
    store.topics.length > 0 && store.topics.every((topic) => store.details.get(topic.topic).consumers === null);
  return make(
    "section",
    { "aria-label": "Consumers" },
    heading("Consumers", cut.length ? make("span", { class: "fact" }, `more on the pages of ${cut.join(", ")}`) : null),
    table(
      "Consumers",
      CONSUMER_COLUMNS,
      rows,
      isHidden ? "The token has no role that shows consumers." : "Nobody has consumed anything yet.",
    ),
  );
}

export function events(list) {
  const rows = list.slice(0, EVENTS_SHOWN).map((event) =>
    make(
      "li",
      { "data-key": event.id, class: BAD.test(event.event) ? "bad" : "" },
      make("time", { datetime: event.at, title: event.at }, clock(event.at)),
      event.text,
    ),
  );
  if (!rows.length) return null;
  return make(
    "section",
    { "aria-label": "Events" },
    heading("Events", make("span", { class: "fact" }, "the newest first")),
    make("ol", { class: "events", tabindex: "0", "aria-label": "Events, the newest first" }, rows),
  );
}
