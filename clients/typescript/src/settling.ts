/** Sends a program's own settlement so that a result never costs a job its acknowledgement, as a worker does. */

import { FalconQError, isAboutContent, UnknownOutcome } from "./errors.js";
import type { Settled, Settlement } from "./types.js";
import { LEASES_MAX } from "./worker/leases.js";
import { outcomeOfResult, withoutDetails } from "./worker/outcomes.js";

/** A refusal that names such a field is about a mistake in an entry. Those of results name no entry. */
const ENTRY_FIELD = /^(ack|nack|reject|extend|release|postpone|complete|progress)\[/;

export async function settleInParts(
  settlement: Settlement,
  send: (part: Settlement, isWhole: boolean) => Promise<Settled>,
): Promise<Settled> {
  const complete = settlement.complete?.flatMap((each) =>
    each.result === undefined || each.resultError ? each : (outcomeOfResult(each.id, each.result).complete ?? []),
  );
  const whole = { ...settlement, complete };
  const parts: Settlement[] = [whole];
  const settled: Settled = { ok: 0, failed: [] };
  for (let part = parts.shift(); part; part = parts.shift()) {
    try {
      const { ok, failed, cancelled } = await send(part, part === whole);
      settled.ok += ok;
      settled.failed.push(...failed);
      if (cancelled) settled.cancelled = [...(settled.cancelled ?? []), ...cancelled];
    } catch (cause) {
      const smaller = afterRefusal(part, cause);
      parts.unshift(...smaller);
      if (smaller.length > 0) continue;
      if (settled.ok === 0 || !(cause instanceof FalconQError)) throw cause;
      const message = `${settled.ok} of the leases were settled, and then a request failed: ${cause.message}`;
      throw new UnknownOutcome(message, { cause, details: settled });
    }
  }
  return settled;
}

/** Returns what to send in place of a settlement that was refused for its results. Halving it finds the one at fault. */
function afterRefusal(settlement: Settlement, refusal: unknown): Settlement[] {
  if (!isAboutContent(refusal) || refusal.code === "unknown_field") return [];
  const { complete = [], ...others } = settlement;
  const otherCount = Object.values(others).reduce((sum, group) => sum + (group?.length ?? 0), 0);
  const isMistake = ENTRY_FIELD.test(String(refusal.details.field)) || complete.length + otherCount > LEASES_MAX;
  if (isMistake || complete.every(({ result }) => result === undefined)) return [];
  // A node processes progress first, and then results.
  const { progress, ...rest } = settlement;
  if (progress?.length) return [{ progress }, rest];
  if (otherCount > 0) return [{ complete }, others];
  if (complete.length === 1) return [withoutDetails({ complete }, refusal) as Settlement];
  const middle = complete.length >> 1;
  return [{ complete: complete.slice(0, middle) }, { complete: complete.slice(middle) }];
}
