// Draws the history of rates, of the backlog and of the durations of jobs, and bars for shares.

import { draw, make } from "./dom.js";
import { clock, duration, number, rate } from "./format.js";
import { store } from "./store.js";
import { badge, card, columns, empty, muted } from "./widgets.js";

const WIDTH = 1000;
const HEIGHT = 100;
const STEPS = 4; // Both axes have five labels.
const SPIKE_SHARE = 0.05; // A spike lasts for at most this share of the history, or two points.
const SPIKE_FACTOR = 4;
const RATES = [
  { field: "publishRate", name: "Published", tone: "published" },
  { field: "deliveryRate", name: "Delivered", tone: "delivered" },
  { field: "ackRate", name: "Acknowledged", tone: "acked" },
];
const BACKLOG = [{ field: "backlog", name: "Backlog", tone: "backlog" }];
const PERCENTILES = [
  { field: "medianMs", name: "Median", tone: "published" },
  { field: "p95Ms", name: "95th percentile", tone: "backlog" },
];
const DURATIONS = [
  { field: "wait", title: "Wait time", meaning: "From when a job is due until its first try begins." },
  { field: "run", title: "Run time", meaning: "From the start of a handler until its end." },
];
const MINUTE_MS = 6e4;

// Shows a response of /v1/cluster/activity.
// Without the role consume, the node reports only the publishes.
export function activityCharts({ totals, history, historyComplete }, topic) {
  const spanMs = history.length > 1 ? Date.parse(history.at(-1).at) - Date.parse(history[0].at) : 0;
  const span = spanMs ? `Last ${duration(spanMs > 6e4 ? Math.round(spanMs / 6e4) * 6e4 : spanMs)}` : "";
  const note = muted(historyComplete ? span : `${span}, with gaps: raise history_series_max`);
  const chart = (title, lines, format, topOf) => {
    const peak = highest(history, lines);
    const top = ceiling(topOf(peak));
    const cut = peak > top && badge(`Peak of ${format(peak)} cut off`);
    return card(title, [cut, note.cloneNode(true)], legend(lines, totals, format), spanMs ? plot(title, history, lines, format, { peak, top }) : collecting());
  };
  // One bulk publish would press all other rates onto the axis.
  const usual = highest(history, RATES, Math.max(2, Math.floor(history.length * SPIKE_SHARE)));
  const withoutSpikes = (peak) => (usual > 0 && peak > usual * SPIKE_FACTOR ? usual * 1.5 : peak);
  const seesJobs = store.may("consume", topic);
  const rates = seesJobs ? RATES : RATES.filter(({ field }) => field === "publishRate");
  return columns(chart("Message rates", rates, (value) => `${rate(value)}/s`, withoutSpikes), seesJobs && chart("Backlog", BACKLOG, number, (peak) => peak));
}

// Shows how long a consumer's jobs wait and run, from the same response.
export function timingCharts({ readAt, timings }) {
  if (!timings) return null;
  const chart = ({ field, title, meaning }) => {
    const { history, ...current } = timings[field];
    const peak = highest(history, PERCENTILES);
    const unitMs = [60 * MINUTE_MS, MINUTE_MS].find((each) => peak > STEPS * each) ?? 1;
    const starts = Object.values(timings).flatMap((each) => each.history.slice(0, 1).map((point) => Date.parse(point.at)));
    const range = [Math.min(...starts, Date.parse(readAt) - MINUTE_MS), Date.parse(readAt)];
    const scale = { peak, top: unitMs * ceiling(peak / unitMs), range, label: preciseDuration, hasDots: true };
    const picture = history.length ? plot(title, history, PERCENTILES, preciseDuration, scale) : empty("No job was measured in the last 15 minutes.");
    const note = make("p", { class: "meaning" }, muted(meaning));
    return card(title, muted("Figures of the last 5 min"), legend(PERCENTILES, current, preciseDuration), picture, note);
  };
  return columns(...DURATIONS.map(chart));
}

const preciseDuration = (ms) => (ms >= 1000 && ms < MINUTE_MS ? `${Number((ms / 1000).toFixed(1))} s` : duration(ms));

// Returns the highest value that remains without the `skippedCount` highest points of each line.
const highest = (history, lines, skippedCount = 0) =>
  Math.max(...lines.map(({ field }) => history.map((point) => point[field]).sort((a, b) => b - a)[skippedCount] ?? 0));

const collecting = () => empty("The node has just started. The chart begins in a few seconds.");

const legend = (lines, totals, format) =>
  make(
    "dl",
    { class: "legend" },
    lines.map(({ field, name, tone }) => make("div", { class: tone }, make("dt", {}, name), make("dd", {}, format(totals[field])))),
  );

// Returns the lowest round number for the top of an axis.
function ceiling(value) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(value / STEPS, 1)));
  const steps = [1, 1.5, 2, 2.5, 3, 4, 5, 6, 8, 10].map((factor) => factor * magnitude);
  return STEPS * steps.find((step) => Number.isInteger(step) && step * STEPS >= value);
}

// `range` has the first and the last time of the axis. `hasDots` marks each point, for a history that may have gaps.
function plot(title, history, lines, format, { peak, top, range, label = number, hasDots = false }) {
  const times = history.map((point) => Date.parse(point.at));
  const [startMs, endMs] = range ?? [times[0], times.at(-1)];
  const spanMs = endMs - startMs;
  const x = (index) => ((times[index] - startMs) / spanMs) * WIDTH;
  const shares = Array.from({ length: STEPS + 1 }, (_, step) => step / STEPS);
  const grid = shares.map((share) => draw("line", { class: "grid", x2: WIDTH, y1: share * HEIGHT, y2: share * HEIGHT }));
  const curves = lines.map(({ field, tone }) => {
    const points = history.map((point, index) => `${x(index).toFixed(1)},${(HEIGHT * (1 - Math.min(point[field] / top, 1))).toFixed(1)}`);
    const marks = hasDots
      ? draw("path", { class: "line dots", d: points.map((point) => `M${point}h0`).join("") })
      : draw("polygon", { class: "area", points: `0,${HEIGHT} ${points.join(" ")} ${WIDTH},${HEIGHT}` });
    return draw("g", { class: tone }, marks, draw("polyline", { class: "line", points: points.join(" ") }));
  });
  const width = hasDots ? WIDTH / 30 : WIDTH / (history.length - 1);
  const tooltips = history.map((point, index) => {
    const text = [clock(point.at), ...lines.map(({ field, name }) => `${name}: ${format(point[field])}`)].join("\n");
    const [left, right] = [Math.max(x(index) - width / 2, 0), Math.min(x(index) + width / 2, WIDTH)];
    return draw("rect", { class: "hover", x: left.toFixed(1), width: (right - left).toFixed(1), height: HEIGHT }, draw("title", {}, text));
  });
  const picture = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${title}, with a peak of ${format(peak)}` };
  const axis = (kind, text) => make("div", { class: kind, "aria-hidden": "true" }, shares.map((share) => make("span", {}, text(share))));
  return make(
    "div",
    { class: "chart" },
    axis("y", (share) => label(top * (1 - share))),
    draw("svg", picture, grid, curves, tooltips),
    axis("x", (share) => clock(startMs + share * spanMs).slice(0, spanMs > 3e5 ? 5 : 8)),
  );
}

// Draws bars on one track. Each is [tone, end, start], with shares of the track; the numbers must stand beside it.
export const track = (...bars) =>
  draw(
    "svg",
    { class: "track", viewBox: `0 0 ${WIDTH} 1`, preserveAspectRatio: "none", "aria-hidden": "true" },
    bars.map(([tone, end, start = 0]) =>
      draw("rect", { class: tone, x: (start * WIDTH).toFixed(1), width: (Math.max(0, end - start) * WIDTH).toFixed(1), height: 1 }),
    ),
  );
