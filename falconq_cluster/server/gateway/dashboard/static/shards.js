// The page that lists all shards. A cluster without shards has no link to it.

import { get, shard } from "./api.js";
import { make } from "./dom.js";
import { bytes, count, duration, number } from "./format.js";
import { store } from "./store.js";
import { badge, card, dimZero, empty, link, muted, pageTitle, table, tile, tiles } from "./widgets.js";

const STALE_COPY_MS = 30000;
const ASKED_SHARDS_MAX = 32; // Each shard's totals cost a request, so a larger cluster does not show them here.

const addressOf = (row, page = "") => `#/${page}?shard=${encodeURIComponent(row.name)}`;

// Returns [text, tone].
function condition(row) {
  if (row.state === "splitting") return ["Splitting", "warn"];
  if (row.state === "leaving") return ["Leaving", "warn"];
  if (row.state === "lost") return ["Lost", "bad"];
  if (!row.status) return ["No response", "bad"];
  if (!row.status.leader) return ["No leader", "bad"];
  return row.status.copyAgeMs > STALE_COPY_MS ? ["Cut off from shard-0", "warn"] : ["Serving", "good"];
}

const isServing = (row) => row.state === "active" && row.status?.leader;
export const areAllServing = ({ shards }) => Boolean(shards?.every(isServing));
const reported = (title, cell) => ({ title, class: "n", cell: (row) => (row.status ? cell(row.status, row) : muted("–")) });

function attention(row) {
  if (!row.totals) return muted("–");
  const total = row.totals.unhealthyTopics;
  return total ? link(`${addressOf(row, "topics")}&status=needs_attention`, badge(count(total, "topic"), "warn")) : muted(store.may("consume") ? "0" : "–");
}

// A token that is limited to some topics gets no totals.
const seesTotals = () => ["publish", "consume", "track", "manage", "metrics"].some((role) => store.may(role, "*"));
const TOTAL_COLUMNS = [
  reported("Topics", (status) => dimZero(status.topics)),
  reported("Messages", (status) => dimZero(status.messages)),
  reported("Stored", (status) => dimZero(status.bytes, bytes)),
];

const columns = () => [
  { title: "Shard", class: "first", cell: (row) => link(addressOf(row), row.name, { class: "name", title: row.name }) },
  { title: "Status", cell: (row) => badge(...condition(row)) },
  { title: "Need attention", class: "n", cell: attention },
  { title: "New families", cell: (row) => (row.open ? "Open" : muted("Closed")) },
  { title: "Nodes", class: "n", cell: (row) => link(addressOf(row, "cluster"), count(row.members.length, "node")) },
  reported("Leader", (status) => status.leader ?? muted("None")),
  ...(seesTotals() ? TOTAL_COLUMNS : []),
  reported("Directory age", (status) => (status.copyAgeMs ? duration(status.copyAgeMs, 1) : muted("–"))),
];

const MOVE_STATES = { waiting: ["Waiting", ""], copying: ["Copying", "good"], paused: ["Switching", "good"], failed: ["Failed", "bad"] };
const MOVE_COLUMNS = [
  { title: "Families", cell: (move) => make("span", { class: "name", title: move.families.join(", ") }, move.families.join(", ")) },
  { title: "Status", cell: (move) => badge(...(move.error && move.state !== "failed" ? ["Retrying", "warn"] : MOVE_STATES[move.state])) },
  { title: "From", cell: (move) => move.from },
  { title: "To", cell: (move) => move.to },
  { title: "Last failure", class: "text wide", cell: (move) => move.error ?? muted("–") },
];

function moves(shards) {
  const rows = shards.flatMap((row) => (row.moves ?? []).map((move) => ({ ...move, to: row.name })));
  const advice = muted("To stop a move, or to clear a failed one, run ", make("code", {}, "falconq shard move FAMILY SHARD --abort"), ".");
  return rows.length ? card("Moves", advice, table(MOVE_COLUMNS, rows, { key: (move) => `move/${move.families[0]}` })) : [];
}

function notices({ shards, pending, unavailable }) {
  if (unavailable) return make("p", { class: "notice warn" }, `This node does not serve: ${unavailable}.`);
  const splits = shards.filter((row) => row.split);
  const command = (name) => (shards.some((row) => row.name === name) ? "accept" : "add");
  const sentences = [
    ...splits.map(({ name, split }) => [`These families are paused in ${split.from}: ${split.families.join(", ")}. Abort their unfinished split with `, `remove ${name}`]),
    ...pending.filter(({ name }) => !shards.some((row) => row.name === name && (row.split || row.status))).map(({ name }) => [`${name} is running and waits for `, `${command(name)} ${name}`]),
  ];
  return sentences.map(([text, words]) => make("p", { class: "notice warn" }, text, make("code", {}, `falconq shard ${words}`), "."));
}

export const shardsPage = {
  async load() {
    const found = await get("v1/shards");
    const ask = async (row) => {
      row.totals = (await get("v1/cluster/activity", { shard: row.name })).totals;
    };
    if (found.shards?.length <= ASKED_SHARDS_MAX) await Promise.all(found.shards.filter(isServing).map(ask));
    return found;
  },
  view(found) {
    if (found.error) return [pageTitle("Shards"), empty(found.error)];
    const { shards } = found;
    const servingCount = shards.filter(isServing).length;
    const respondingCount = shards.filter((row) => row.status).length;
    const sum = (field) => shards.reduce((total, row) => total + (row.status?.[field] ?? 0), 0);
    const scope = respondingCount < shards.length ? `in ${count(respondingCount, "shard")} of ${shards.length}` : "in all shards";
    return [
      pageTitle("Shards"),
      notices(found),
      tiles(
        tile("Serving", `${servingCount} of ${shards.length}`, "shards", { tone: servingCount < shards.length ? "bad" : "" }),
        ...(seesTotals() ? [tile("Topics", number(sum("topics")), scope), tile("Messages", number(sum("messages")), scope), tile("Stored", bytes(sum("bytes")), scope)] : []),
      ),
      card("All shards", muted(`The other pages show ${shard.chosen ?? found.shard}. Click a shard to switch.`), table(columns(), shards, { key: (row) => row.name })),
      moves(shards),
    ];
  },
};
