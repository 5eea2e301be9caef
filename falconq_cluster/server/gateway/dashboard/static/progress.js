// Bars for the progress that a job reports, and for a flow and its stages.

import { track } from "./charts.js";
import { make } from "./dom.js";
import { count, exact } from "./format.js";
import { badge } from "./widgets.js";

const DONE_NAMES = ["done", "current", "completed", "count"];

// Returns the share in 0.4, "3/12", [3, 12], {"done": 3, "total": 12} or {"percent": 40}, and otherwise NaN.
function shareOf(json) {
  const value = JSON.parse(json);
  if (typeof value === "number") return Number.isInteger(value) ? NaN : value; // A count alone has no end.
  const counted = typeof value === "string" && value.match(/^(\d+) ?(?:\/|of) ?(\d+)$/);
  const pair = Array.isArray(value) ? value : counted ? counted.slice(1).map(Number) : null;
  const name = DONE_NAMES.find((each) => value?.[each] !== undefined);
  const [done, total, ...more] = pair ?? (value?.percent === undefined ? [value?.[name], value?.total] : [value.percent, 100]);
  return typeof done === "number" && typeof total === "number" && !more.length ? done / total : NaN;
}

// Returns null unless the progress is a share or a count.
export function progressBar(json) {
  const share = shareOf(json);
  return share >= 0 && share <= 1 ? make("span", { class: "meter" }, track(["published", share]), `${Math.floor(share * 100)}%`) : null;
}

export const FLOW_STATUSES = {
  running: ["Running", "info"],
  succeeded: ["Succeeded", "good"],
  failed: ["Failed", "bad"],
  cancelled: ["Cancelled", ""],
  unknown: ["Unknown", ""],
};

// A final job may run despite failed steps, so those need a badge of their own. Cancelled steps count as failed too.
export function flowBadges({ flowStatus, cancellation, failed, dead }) {
  const [status, failedCount] = [flowStatus === "running" && cancellation ? ["Cancelling", "warn"] : FLOW_STATUSES[flowStatus], cancellation ? dead : failed];
  return [badge(...status), failedCount > 0 && badge(count(failedCount, "failed step"), "bad")];
}

// `counts` are those of a flow or of one stage.
export function stepsBar({ total, succeeded, failed }, isCancelled) {
  // A single failure among thousands must still be visible.
  const failedFrom = failed > 0 ? Math.min(succeeded / total, 0.99) : 0;
  return track(["acked", succeeded / total], [isCancelled ? "warn" : "bad", failed > 0 ? failedFrom + Math.max(failed / total, 0.01) : 0, failedFrom]);
}

export function stageRow(stage, isCancelled) {
  const { topic, total, succeeded, failed, unknown } = stage;
  const open = total - succeeded - failed - unknown;
  const counts = [`${exact(succeeded)} of ${exact(total)} succeeded`, failed > 0 && `${exact(failed)} ${isCancelled ? "cancelled or failed" : "failed"}`, unknown > 0 && `${exact(unknown)} no longer known`, open > 0 && `${exact(open)} to go`];
  return make("li", {}, make("b", { class: "name", title: topic }, topic ?? "Another topic"), stepsBar(stage, isCancelled), make("span", {}, counts.filter(Boolean).join(", ")));
}
