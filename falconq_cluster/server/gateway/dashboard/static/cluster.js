// The pages of the cluster and of one node: members, their logs, elections and events.

import { actionButton } from "./actions.js";
import { track } from "./charts.js";
import { make } from "./dom.js";
import { bytes, clock, dateTime, duration, exact, micros, number } from "./format.js";
import { href } from "./route.js";
import { store } from "./store.js";
import { badge, card, columns, empty, facts, link, muted, nameLink, pageTitle, table, tile, tiles, time } from "./widgets.js";

const BAD_EVENT = /_(lost|low|given_up|differ|begun|stepped_down|repair_started)$/;
const EVENTS_SHOWN = 50;
const ELECTIONS_SHOWN = 20;
const LOG_SPAN_MIN = 2000; // Reports are up to a second apart, which must not look like lag.
const ROLE_TONES = { leader: "info", candidate: "warn", learner: "warn", unreachable: "bad" };

// Returns a sentence for each problem of the cluster, the worst first.
export function problems() {
  const { cluster, error } = store;
  if (!cluster) return error ? [error] : [];
  const gone = cluster.nodes.filter((node) => !node.connected).map((node) => node.id);
  const isLastMajority = cluster.leader && cluster.nodes.length - gone.length === Math.floor(cluster.nodes.length / 2) + 1;
  return [
    error,
    !cluster.leader && "There is no leader. Writes are refused until one is elected.",
    gone.length && `${cluster.node} can't reach ${gone.join(" and ")}.${isLastMajority ? " One more failure may stop all writes." : ""}`,
    ...cluster.nodes.map((node) => node.diskLow && `The disk of ${node.id} is low. Publishing stops unless a majority of the nodes has room.`),
    ...cluster.nodes.map((node) => isRepairing(node) && `The store of ${node.id} is damaged, and is being repaired from the other nodes.`),
    ...cluster.reasons.map((reason) => `${cluster.node} is not ready: ${reason}.`),
  ].filter(Boolean);
}

// A member that has an address for operators serves the dashboard only there.
export const dashboardAddress = (member) => member.report?.adminAddress ?? member.httpAddress;

const nodeLink = (id) => nameLink(id, "nodes", id);
const currentReport = (member) => (member.connected ? member.report : null);
const isRepairing = (member) => currentReport(member)?.check?.repairing;

function roleBadge(member) {
  if (isRepairing(member)) return badge("Repairing", "warn");
  const state = member.id === store.cluster.leader ? "leader" : member.connected ? (member.state ?? "unknown") : "unreachable";
  return badge(state[0].toUpperCase() + state.slice(1), ROLE_TONES[state]);
}

// Only the leader knows the lag, and it tells the others.
const lag = (member) => duration(store.cluster.nodes.find((each) => each.id === store.cluster.leader)?.report?.lagsMs[member.id]);

const transferButton = (member) =>
  member.id !== store.cluster.leader && member.connected && !isRepairing(member) && actionButton("transferLeadership", { node: member.id });

function disk(member) {
  const { freeBytes, sizeBytes } = currentReport(member)?.disk ?? {};
  if (!sizeBytes) return muted("–");
  const share = 1 - freeBytes / sizeBytes;
  const bar = track([member.diskLow ? "bad" : "published", share]);
  return make("div", { class: "meter", title: `${bytes(freeBytes)} free of ${bytes(sizeBytes)}` }, bar, `${Math.round(share * 100)}%`);
}

export function membersCard({ isShort = false } = {}) {
  const { cluster } = store;
  const shown = [
    { title: "Node", class: "first", cell: (member) => nodeLink(member.id) },
    { title: "Role", cell: roleBadge },
    !isShort && { title: "Release", cell: (member) => member.version ?? "–" },
    { title: "Replication lag", class: "n", cell: lag },
    { title: "Sync time", class: "n", cell: (member) => micros(currentReport(member)?.syncUs) },
    { title: "Disk used", class: "n", cell: disk },
    !isShort && store.may("admin") && { title: "Actions", class: "n", cell: transferButton },
  ];
  const aside = isShort && link(href("cluster"), "Logs and elections");
  return card("Nodes", aside, table(shown, cluster.nodes, { key: (member) => member.id, none: "The cluster is still forming." }));
}

export function eventsCard(events) {
  const row = (event) =>
    make("li", { "data-key": event.id, class: BAD_EVENT.test(event.event) && "bad" }, time(event.at), make("span", {}, event.text));
  const list = make("ol", { class: "events", tabindex: "0", "aria-label": "Events, newest first" }, events.slice(0, EVENTS_SHOWN).map(row));
  return card("Events", muted("Newest first"), events.length ? list : empty("Nothing has happened yet."));
}

function logsCard({ nodes }) {
  const reports = nodes.flatMap((member) => member.report ?? []);
  const end = Math.max(1, ...reports.map((report) => report.lastIndex));
  const start = Math.max(0, end - Math.max(LOG_SPAN_MIN, ...reports.map((report) => 2 * (end - report.appliedIndex))));
  const parts = [
    ["Written", "lastIndex", "backlog"],
    ["Committed", "commitIndex", "delivered"],
    ["Applied", "appliedIndex", "published"],
  ];
  const bars = (report) => track(...parts.map(([, field, tone]) => [tone, (report[field] - start) / (end - start)]));
  const reported = (title, cell, kind = "n") => ({ title, class: kind, cell: ({ report }) => (report ? cell(report) : muted("–")) });
  const shown = [
    { title: "Node", cell: (member) => nodeLink(member.id) },
    reported(`Entries ${number(start)} to ${number(end)}`, bars, "wide"),
    ...parts.map(([title, field]) => reported(title, (report) => exact(report[field]))),
    reported("Term", (report) => report.term),
    reported("Reported", (report) => `${duration(report.ageMs)} ago`),
  ];
  const key = parts.map(([title, , tone]) => make("span", { class: `key ${tone}` }, title));
  return card("Raft logs", key, table(shown, nodes, { key: (member) => member.id, none: "The cluster is still forming." }));
}

function electionsCard({ cluster, events }) {
  const won = events.filter((event) => event.event === "leader_changed").slice(0, ELECTIONS_SHOWN);
  const starts = won.map((event) => Date.parse(event.at));
  const now = Math.max(Date.now(), ...starts) + 1;
  const lost = cluster.leader ? null : events.find((event) => event.event === "leader_lost");
  const ends = [lost ? Math.max(Date.parse(lost.at), starts[0]) : now, ...starts];
  const share = (ms) => (ms - starts.at(-1)) / (now - starts.at(-1));
  const terms = won.map((event, index) => ({ ...event, start: starts[index], end: ends[index] }));
  const shown = [
    { title: "Leader", cell: (term) => nodeLink(term.node) },
    { title: "Timeline", class: "wide", cell: (term) => track(["published", share(term.end), share(term.start)]) },
    { title: "Elected", class: "n", cell: (term) => time(term.at, clock) },
    { title: "Duration", class: "n", cell: (term) => duration(term.end - term.start) },
    { title: "Reason", class: "text", cell: (term) => term.text },
  ];
  return card("Elections", null, table(shown, terms, { key: (term) => term.id, none: "The recent events include no election." }));
}

export const clusterPage = {
  view() {
    const { cluster } = store;
    const reached = cluster.nodes.filter((member) => member.connected).length;
    const awaited = cluster.clusterID ? cluster.awaitedUpgrades.join(", ") : "";
    return [
      pageTitle("Cluster"),
      tiles(
        tile("Leader", cluster.leader ?? "None", `in term ${cluster.term}`, { tone: cluster.leader ? "" : "bad" }),
        tile("Nodes", `${reached} of ${cluster.nodes.length}`, `reachable from ${cluster.node}`, { tone: reached < cluster.nodes.length ? "bad" : "" }),
        tile("Committed", number(cluster.commitIndex), "log entries"),
        tile("Cluster version", cluster.clusterVersion, awaited ? `waits for an upgrade of ${awaited}` : "of the stored data"),
      ),
      membersCard(),
      logsCard(cluster),
      electionsCard(store),
      eventsCard(store.events),
    ];
  },
};

export const nodePage = {
  view(_data, { path: [, name] }) {
    const trail = [["Cluster", href("cluster")]];
    const member = store.cluster.nodes.find((each) => each.id === name);
    if (!member) return [pageTitle(name, { trail }), empty("The cluster has no such node.")];
    const isAbout = (event) => event.node === name || event.text.split(/[\s,:;]+/).includes(name);
    return [
      pageTitle(name, { trail, notes: roleBadge(member), actions: transferButton(member) }),
      member.report ? nodeReport(member) : empty(`${store.cluster.node} has received no report from this node.`),
      eventsCard(store.events.filter(isAbout)),
    ];
  },
};

function lastCheck(check) {
  if (!check) return "–";
  const last = check.checkedAt ? dateTime(check.checkedAt) : "Never";
  return check.percent === null ? last : `${last}; the next one is at ${check.percent}%`;
}

function nodeReport(member) {
  const { report } = member;
  const notes = member.connected
    ? report.reasons.map((reason) => `This node is not ready: ${reason}.`)
    : [`This is the node's last report, from ${duration(report.ageMs)} ago.`];
  const address = dashboardAddress(member);
  const process = [
    ["Release", member.version ?? "–"],
    ["Started", dateTime(report.startedAt)],
    ["Dashboard", address ? link(`${location.protocol}//${address}/dashboard`, address) : "–"],
    ["HTTP address", member.httpAddress ?? "–"],
    ["Raft address", member.raftAddress ?? "–"],
  ];
  const storage = [
    ["Log entries", `${exact(report.firstIndex)} to ${exact(report.lastIndex)}, in term ${report.term}`],
    ["Committed", exact(report.commitIndex)],
    ["Applied", exact(report.appliedIndex)],
    ["Journal", bytes(report.journalBytes)],
    ["Disk", `${bytes(report.disk.freeBytes)} free of ${bytes(report.disk.sizeBytes)}`],
    ["Last check", lastCheck(report.check)],
    ["Last repair", report.check?.repairedAt ? dateTime(report.check.repairedAt) : "–"],
  ];
  return [
    notes.map((text) => make("p", { class: "notice warn" }, text)),
    tiles(
      tile("Sync time", micros(report.syncUs), "mean of the journal"),
      tile("Loop delay", micros(report.loopDelayUs), "mean of the event loop"),
      tile("Waiting", number(report.waitingOperations), "operations of clients"),
      tile("Replication lag", lag(member), "as the leader sees it"),
    ),
    columns(card("Process", null, facts(process)), card("Storage", null, facts(storage))),
  ];
}
