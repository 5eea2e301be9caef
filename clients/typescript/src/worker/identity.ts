/** How a worker names itself to the cluster, which shows it in the list of workers and beside the jobs that it runs. */

import { builtin, process } from "./runtime.js";

/** Returns the header for a new worker. A browser gets none, because a node may not allow it from another origin. */
export function identityHeader(name: string | undefined, batches: boolean): Record<string, string> {
  if (!process) return {};
  const fields = {
    id: crypto.randomUUID().replaceAll("-", "").slice(0, 12),
    host: host(),
    pid: process.pid,
    name,
    isolates: true,
    batches,
  };
  const pairs = Object.entries(fields)
    .filter(([, value]) => value)
    .map(([key, value]) => `${key}=${encodeURIComponent(String(value).toWellFormed())}`);
  return { "Worker-Info": pairs.join("; ") };
}

function host(): string | undefined {
  try {
    return builtin("os")?.hostname();
  } catch {
    return undefined; // A runtime with permissions may refuse it.
  }
}
