/** The application's side of the outbox, which makes a publish a part of a PostgreSQL transaction. */

import type { WithUnits } from "./durations.js";
import { messageFields, segment } from "./encoding.js";
import { toJson } from "./json.js";
import type { MessageOptions } from "./types.js";

/** The statement that creates the schema `falconq` with the outbox's table, unless they exist. Run it in a migration. */
export const CREATE_OUTBOX_SCHEMA: string = `DO $$ BEGIN
CREATE SCHEMA IF NOT EXISTS falconq;
CREATE TABLE IF NOT EXISTS falconq.falconq_outbox (
    id bigint GENERATED ALWAYS AS IDENTITY,
    key uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    topic text NOT NULL,
    body text NOT NULL,
    created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    error text
);
CREATE INDEX IF NOT EXISTS falconq_outbox_waiting ON falconq.falconq_outbox (topic, id) WHERE error IS NULL;
END $$;
`;

/** The columns that an application fills when it inserts a row into the outbox. */
export interface OutboxRow {
  topic: string;
  /** The JSON body of an HTTP publish. */
  body: string;
}

/** The options of a message. A key that is an integer, such as the id of a row, stands for its text. */
export interface OutboxOptions extends Omit<WithUnits<MessageOptions>, "partitionKey" | "uniqueKey"> {
  partitionKey?: string | number | bigint | null;
  uniqueKey?: string | number | bigint | null;
}

const OPTIONS_OF_A_REQUEST = ["idempotencyKey", "timeoutMs", "signal"];

/**
 * Returns the row that has the relay publish this message, with the options and the conversions of `Client.publish`.
 *
 * It throws a `TypeError` for an invalid topic name or duration, and for a message that JSON can't carry.
 */
export function outboxRow(topic: string, message: unknown, options: OutboxOptions = {}): OutboxRow {
  // A node would refuse these rows, but only after their transactions have committed.
  if (message === undefined) throw new TypeError("the message is undefined, which JSON can't carry");
  for (const [name, value] of Object.entries(options)) {
    if (value !== undefined && OPTIONS_OF_A_REQUEST.includes(name)) {
      throw new TypeError(`a row of the outbox can't have the option ${name}, because the relay makes its request`);
    }
  }
  return { topic: segment(topic), body: toJson({ ...messageFields(options), message }) };
}
