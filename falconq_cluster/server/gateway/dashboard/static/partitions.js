// Shows how a topic's messages are spread over its partitions and priorities, and where a consumer stands in them.

import { get, topicPath } from "./api.js";
import { track } from "./charts.js";
import { make } from "./dom.js";
import { bytes, exact } from "./format.js";
import { tabHref } from "./route.js";
import { store } from "./store.js";
import { card, dimZero, empty, link, muted, table } from "./widgets.js";

const PARTITIONS_SHOWN = 16;

export const sum = (values) => values.reduce((total, value) => total + value, 0);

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

export function positionCard({ partitions, error }) {
  const behind = ({ offsets, nextOffset }) => Object.entries(offsets).filter(([, offset]) => offset < nextOffset);
  const byLevel = (row) => behind(row).map(([level, offset]) => `${level} ${exact(offset)}`).toReversed().join(", ") || muted("–");
  const columns = [
    { title: "Partition", class: "first", cell: (row) => `Partition ${row.partitionID}` },
    { title: "Position", class: "n", cell: (row) => exact(row.offset) },
    { title: "Next offset", class: "n", cell: (row) => exact(row.nextOffset) },
    { title: "Undelivered", class: "n", cell: (row) => dimZero(sum(Object.values(row.lag))) },
    { title: "Position by priority", class: "text", cell: byLevel },
  ];
  return card("Position", muted("The offset of the oldest unfinished message"), error ? empty(error) : table(columns, partitions, { key: (row) => row.partitionID }));
}

// A consumer that was deleted meanwhile is left out.
export async function readPositions(topic, consumers) {
  const positions = await Promise.all(consumers.map(({ consumer }) => get(topicPath(topic, "consumers", consumer, "position"))));
  return positions.filter(({ error }) => !error);
}

// Of many partitions, each consumer shows those in which it lags most. Its own page has all.
export function positionsCard(positions) {
  const lagOf = (partition) => sum(Object.values(partition.lag));
  const place = (each) => make("span", {}, muted(`Partition ${each.partitionID}: `), make("b", {}, exact(each.offset)), ` of ${exact(each.nextOffset)}, lag ${exact(lagOf(each))}`);
  const places = ({ topic, consumer, partitions }) => {
    const shown = partitions.length > PARTITIONS_SHOWN ? partitions.toSorted((a, b) => lagOf(b) - lagOf(a)).slice(0, PARTITIONS_SHOWN) : partitions;
    return make("div", { class: "positions" }, shown.map(place), shown.length < partitions.length && link(tabHref({ topic, consumer }), `All ${exact(partitions.length)} partitions`));
  };
  const columns = [
    { title: "Consumer", class: "first", cell: ({ consumer }) => make("span", { class: "name", title: consumer }, consumer) },
    { title: "Position in each partition", class: "text wide", cell: places },
  ];
  return card("Positions", muted("The offset of the oldest unfinished message, and how many are undelivered"), table(columns, positions, { key: (row) => row.consumer }));
}

export function partitionCards(partitions, { topic, levels, stored: { outcomeBytes } }) {
  const name = ({ id }) => (store.may("consume", topic) ? link(tabHref({ topic }, "messages", { partition: id }), `Partition ${id}`) : `Partition ${id}`);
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
}
