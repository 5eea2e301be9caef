// The view of the Raft group: how far the log of each member is, and who has led when.

import { sparkline } from "./charts.js";
import { clock, draw, duration, make, number, rate } from "./dom.js";
import { heading, lagOf, nodeLink, role, table, tile } from "./overview.js";

const WIDTH = 1000;
const SPAN_MIN = 20; // Entries in the picture of a quiet log.
const SPAN_S = 20; // Of a busy log: reports are up to a second apart, which must not look like lag.
const ELECTIONS_SHOWN = 20;
const PARTS = [
  ["lastIndex", "written", "shade3"],
  ["commitIndex", "committed", "shade1"],
  ["appliedIndex", "applied", "shade0"],
];

export function raftView({ cluster, curves, events }) {
  const commits = curves.of("commits");
  const reached = cluster.nodes.filter((member) => member.connected).length;
  return [
    make(
      "div",
      { class: "title" },
      make("h1", {}, "Raft group"),
      make("span", { class: "fact" }, "An entry is committed once a majority has written it; then each member applies it."),
    ),
    make(
      "section",
      { class: "tiles four", "aria-label": "Now" },
      tile("Leader", cluster.leader ?? "none", `in term ${cluster.term}`, null, cluster.leader ? "" : "bad"),
      tile("Members", `${reached} of ${cluster.nodes.length}`, `reached by ${cluster.node}`),
      tile("Committed", number(cluster.commitIndex), "entries"),
      tile("New entries", rate(commits.latest), "per second", sparkline(commits, rate)),
    ),
    logs(cluster, commits.latest ?? 0),
    elections(cluster, events),
  ];
}

const track = (label, ...bars) =>
  draw("svg", { class: "track", viewBox: `0 0 ${WIDTH} 1`, preserveAspectRatio: "none", role: "img", "aria-label": label }, bars);

// A bar between two shares of a track.
const bar = (kind, from, to) =>
  draw("rect", { class: kind, x: (from * WIDTH).toFixed(1), width: Math.max(2, (to - from) * WIDTH).toFixed(1), height: 1 });

function logs(cluster, perSecond) {
  const reports = cluster.nodes.flatMap((member) => member.report ?? []);
  const end = Math.max(1, ...reports.map((report) => report.lastIndex));
  const behind = Math.max(0, ...reports.map((report) => end - report.appliedIndex));
  const start = Math.max(0, Math.floor(end - Math.max(SPAN_MIN, SPAN_S * perSecond, 1.5 * behind)));
  const picture = (report) =>
    track(
      `${end - report.appliedIndex} entries are not applied`,
      PARTS.map(([field, , kind]) => bar(kind, 0, (report[field] - start) / (end - start))),
    );
  const rows = cluster.nodes.map(({ report, ...member }) => ({
    key: member.id,
    cells: [
      [nodeLink(member.id), role(member, cluster)],
      report ? picture(report) : "no report",
      ...[...PARTS.map(([field]) => field), "term"].map((field) => report?.[field].toLocaleString("en") ?? "–"),
      duration(lagOf(member, cluster)),
      report ? `${duration(report.ageMs)} ago` : "–",
    ],
  }));
  const numbers = [...PARTS.map(([, name]) => name), "term", "lag", "reported"].map((name) => [name, "n"]);
  const legend = PARTS.map(([, name, kind]) => make("span", { class: "level" }, make("i", { class: kind }), name));
  return make(
    "section",
    { "aria-label": "Logs" },
    heading("Logs", legend),
    table("Log positions", [["member"], [`entries ${number(start)} to ${number(end)}`, "wide widest"], ...numbers], rows, ""),
  );
}

function elections(cluster, events) {
  const won = events.filter((event) => event.event === "leader_changed").slice(0, ELECTIONS_SHOWN);
  const times = won.map((event) => Date.parse(event.at));
  const now = Math.max(Date.now(), ...times) + 1;
  const lost = cluster.leader ? null : events.find((event) => event.event === "leader_lost");
  const ends = [lost ? Math.max(Date.parse(lost.at), times[0]) : now, ...times];
  const share = (time) => (time - times.at(-1)) / (now - times.at(-1));
  const rows = won.map((event, place) => ({
    key: event.id,
    cells: [
      [nodeLink(event.node), !place && event.node === cluster.leader ? make("span", { class: "badge leader" }, "now") : null],
      track(`from ${clock(event.at)}`, bar(place ? "shade1" : "shade0", share(times[place]), share(ends[place]))),
      make("time", { datetime: event.at, title: event.at }, clock(event.at)),
      duration(ends[place] - times[place]),
      event.text,
    ],
  }));
  const columns = [
    ["leader"],
    [`the last ${duration(now - times.at(-1))}`, "wide widest"],
    ["elected", "n"],
    ["for", "n"],
    ["term and reason", "wide"],
  ];
  return make(
    "section",
    { "aria-label": "Elections" },
    heading("Elections"),
    table("Leaders over time", columns, rows, "There is no election among the latest events."),
  );
}
