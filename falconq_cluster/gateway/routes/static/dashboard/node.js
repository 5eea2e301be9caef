// The view of one member, from the report that it sends to all others.

import { sparkline } from "./charts.js";
import { bytes, duration, make, micros, number } from "./dom.js";
import { disk, events, fact, lagOf, leadAction, pageAddress, role, tile } from "./overview.js";

export function nodeView(store, name) {
  const { cluster } = store;
  const home = make("p", {}, make("a", { href: "#/" }, "All nodes"));
  const member = cluster.nodes.find((each) => each.id === name);
  if (!member) return [home, make("p", { class: "empty" }, `The cluster has no member ${name}.`)];
  const isAbout = (event) => event.node === name || event.text.split(/[\s,:;]+/).includes(name);
  return [
    make("div", { class: "title" }, home, make("h1", {}, name), role(member, cluster), leadAction(member, cluster)),
    member.report
      ? [notes(member), tiles(store, member), facts(member)]
      : make("section", {}, make("p", { class: "empty" }, `${cluster.node} has had no report from ${name}.`)),
    events(store.events.filter(isAbout)),
  ];
}

function notes({ connected, report }) {
  const texts = connected
    ? report.reasons.map((reason) => `It is not ready: ${reason}.`)
    : [`This is its last report, from ${duration(report.ageMs)} ago.`];
  return texts.map((text) => make("p", { class: "note" }, text));
}

function tiles({ cluster, curves }, member) {
  const { id, report } = member;
  const curve = (name, format) => sparkline(curves.of(`${id} ${name}`).endingAt(report[name]), format);
  return make(
    "section",
    { class: "tiles four curves", "aria-label": "Now" },
    tile("Sync time", micros(report.syncUs), "mean, of its journal", curve("syncUs", micros)),
    tile("Loop delay", micros(report.loopDelayUs), "mean, of its event loop", curve("loopDelayUs", micros)),
    tile("Waiting", number(report.waitingOperations), "operations of its clients", curve("waitingOperations", number)),
    tile("Replication lag", duration(lagOf(member, cluster)), "as the leader sees it"),
  );
}

function facts(member) {
  const { httpAddress, raftAddress, version, report } = member;
  const card = (title, ...rows) => make("li", { class: "node" }, make("h2", {}, title), make("dl", {}, rows));
  const ownPage = make("a", { href: `${location.protocol}//${pageAddress(member)}/dashboard` }, pageAddress(member));
  const cards = [
    card(
      "Process",
      fact("release", version ?? "–"),
      fact("started", new Date(report.startedAt).toLocaleString("en-GB")),
      fact("its dashboard", httpAddress ? ownPage : "–"),
      fact("for clients", httpAddress ?? "–"),
      fact("for members", raftAddress ?? "–"),
    ),
    card(
      "Log",
      fact("term", report.term),
      fact("entries", `${report.firstIndex} to ${report.lastIndex}`),
      fact("committed", report.commitIndex),
      fact("applied", report.appliedIndex),
    ),
    card(
      "Disk",
      fact("journal", bytes(report.journalBytes)),
      fact("size", bytes(report.disk.sizeBytes)),
      fact("space", disk(report.disk)),
    ),
  ];
  return make("section", { "aria-label": "Facts" }, make("ul", { class: "nodes" }, cards));
}
