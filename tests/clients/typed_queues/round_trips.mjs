// A handler gets what was published, or the publisher gets an error. The arguments are a node's URL and the name of a case.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { setTimeout } from "node:timers/promises";
import { format } from "node:util";
import { Client, Handlers, Postpone, Queue, RetryLater } from "falconq-cluster";
import * as v from "valibot";
import { z } from "zod";

const [url, name] = process.argv.slice(2);
const client = new Client(url);
/** What the default logger has printed, without the starts and stops of workers. */
const lines = [];
console.warn = console.error = (...values) => /has (started|stopped)/.test(values[0]) || lines.push(format(...values));
const DAY_MS = 86_400_000;
const ID = 1234567890123456789n;
const Cents = z.number().transform((euros) => euros * 100);

const queueOf = (...given) => new Queue(randomUUID(), ...given);

async function drain(queue, handler) {
  const handlers = new Handlers();
  handlers.on(queue, handler);
  return await handlers.drain(client);
}

/** Returns the job that a handler gets for this message. */
async function delivered(queue, message) {
  await queue.publish(client, message);
  let seen;
  assert.equal(await drain(queue, (job) => void (seen = job)), 1, lines.join("\n"));
  return seen;
}

/** Returns the job whose handler has returned this value. */
async function returned(queue, value) {
  const { id } = await queue.publish(client, 0);
  assert.equal(await drain(queue, () => value), 1);
  return await queue.wait(client, id);
}

const cases = {
  async undeclared_fields_are_not_stored() {
    const row = { id: 1, price: 3, passwordHash: "secret" };
    const shapes = [
      [z.object({ id: z.number() }), { id: 1 }, { id: 1 }],
      [z.object({ price: Cents }), { price: 3 }, { price: 300 }],
      [z.object({ id: z.number() }).transform(({ id }) => ({ user: id })), { id: 1 }, { user: 1 }],
    ];
    for (const [schema, stored, value] of shapes) {
      const queue = queueOf(schema);
      const { raw, message } = await delivered(queue, row);
      assert.deepEqual([JSON.parse(raw), message, JSON.parse(queue.outboxRow(row).body).message], [stored, value, stored]);
      const results = queueOf(z.number(), schema);
      const { id, result } = await returned(results, row);
      assert.deepEqual([(await client.job(results.name, id)).result, result], [stored, value]);
    }
  },

  async a_union_does_not_strip_a_field_that_another_of_its_members_keeps() {
    for (const library of ["zod", "zod/v3", "zod/mini"]) {
      const { z } = await import(library);
      const [Refund, Partial] = [z.object({ id: z.number() }), z.object({ id: z.number(), amount: z.number() })];
      const places = [
        [(schema) => schema, (value) => value, "amount"],
        [(schema) => z.object({ all: z.optional(z.array(schema)) }), (value) => ({ all: [value] }), "all.0.amount"],
        [(schema) => z.record(z.string(), z.lazy(() => schema)), (value) => ({ a: value }), "a.amount"],
        [(schema) => z.union([z.string(), z.tuple([schema])]), (value) => [value], "0.amount"],
      ];
      for (const [around, at, field] of places) {
        const wrong = queueOf(around(z.union([Refund, Partial])));
        await assert.rejects(wrong.publish(client, at({ id: 1, amount: 5 })), new RegExp(`^TypeError: .*: ${field} would be lost`));
        assert.deepEqual((await delivered(wrong, at({ id: 1, undeclared: 2 }))).message, at({ id: 1 }));
        const right = queueOf(around(z.union([Partial, Refund])));
        assert.deepEqual((await delivered(right, at({ id: 1, amount: 5, undeclared: 2 }))).message, at({ id: 1, amount: 5 }));
      }
    }
    const tagged = z.union([z.object({ kind: z.literal("all") }), z.object({ kind: z.literal("part"), amount: z.number() })]);
    assert.deepEqual((await delivered(queueOf(tagged), { kind: "all", amount: 5 })).message, { kind: "all" });
  },

  async a_union_is_checked_behind_pipes_and_in_the_rest_of_objects_and_tuples() {
    const unionOf = (library) => library.union([library.object({ id: library.number() }), library.object({ id: library.number(), amount: library.number() })]);
    const refund = { id: 1, amount: 5 };
    const places = [
      [z.preprocess((value) => value, unionOf(z)), refund],
      [z.unknown().pipe(unionOf(z)), refund],
      [z.object({}).catchall(unionOf(z)), { a: refund }],
      [z.tuple([z.string()], unionOf(z)), ["a", refund]],
      [v.pipe(v.unknown(), unionOf(v)), refund],
      [v.objectWithRest({}, unionOf(v)), { a: refund }],
    ];
    for (const [schema, message] of places) await assert.rejects(queueOf(schema).publish(client, message), /amount would be lost/);
  },

  async an_intersection_of_valibot_is_not_taken_for_a_union() {
    const Both = v.intersect([v.object({ id: v.number() }), v.object({ amount: v.number() })]);
    assert.deepEqual((await delivered(queueOf(Both), { id: 1, amount: 5, undeclared: 2 })).message, { id: 1, amount: 5 });
  },

  async a_default_is_stored_although_the_schema_renames_its_fields() {
    let today;
    const inCamelCase = ({ user_id, due_day }) => ({ userId: user_id, dueDay: due_day });
    const fields = { user_id: z.number(), due_day: z.iso.date().default(() => today) };
    const Renamed = z.object(fields).transform(inCamelCase);
    const input = { user_id: 1 };
    const output = { userId: 1, dueDay: "2027-01-31" };
    const schemas = [
      [Renamed, input, output],
      [z.strictObject(fields).transform(inCamelCase), input, output],
      [v.pipe(v.object({ user_id: v.number(), due_day: v.optional(v.string(), () => today) }), v.transform(inCamelCase)), input, output],
      [z.object({ all_lines: z.array(Renamed) }).transform((all) => ({ allLines: all.all_lines })), { all_lines: [input] }, { allLines: [output] }],
      [z.object({ user_id: z.number(), day: fields.due_day }).transform(({ user_id, day }) => ({ user: user_id, day })), input, { user: 1, day: output.dueDay }],
      [z.object({ due_day: fields.due_day }).transform(({ due_day }) => ({ dueDay: due_day })), {}, { dueDay: output.dueDay }],
    ];
    for (const [schema, given, expected] of schemas) {
      const queue = queueOf(schema);
      today = "2027-01-31";
      await queue.publish(client, given);
      today = "2027-02-01";
      const seen = [];
      await drain(queue, (job) => void seen.push(job.message));
      assert.deepEqual(seen, [expected]);
    }
  },

  async a_renamed_default_that_differs_at_each_draw_is_drawn_once() {
    let nowMs = 0;
    const Event = z.object({ created_at: z.date().default(() => new Date(++nowMs)) });
    const queue = queueOf(Event.transform((fields) => ({ createdAt: fields.created_at })));
    assert.deepEqual((await delivered(queue, {})).message, { createdAt: new Date(1) });
  },

  async steps_and_final_jobs_make_the_same_round_trip() {
    const Step = z.object({ id: z.bigint(), price: Cents });
    const [first, steps, final] = [queueOf({ keepOutcomeMs: "1h" }), queueOf(Step), queueOf(Step)];
    await first.publish(client, 0);
    const count = await drain(first, (job) => {
      assert.throws(() => queueOf().forward(job, [{ at: new Date() }]), /^TypeError: .*at is an instance of Date/);
      steps.forward(job, [{ id: ID, price: 3, passwordHash: "secret" }]);
      final.setFinalJob(job, { id: 5n, price: 4, passwordHash: "secret" });
    });
    assert.equal(count, 1, lines.join("\n"));
    const seen = [];
    const note = (job) => void seen.push([job.message, job.raw.includes("secret")]);
    await drain(steps, note);
    while (seen.length < 2) await drain(final, note);
    assert.deepEqual(seen, [[{ id: ID, price: 300 }, false], [{ id: 5n, price: 400 }, false]]);
  },

  async a_random_default_is_drawn_once() {
    for (const price of [z.number(), Cents]) {
      const queue = queueOf(z.object({ id: z.string().default(randomUUID), price }), { partitionKey: ({ id }) => id });
      const { message, partitionKey, raw } = await delivered(queue, { price: 3 });
      assert.deepEqual([message.id, JSON.parse(raw).id], [partitionKey, partitionKey]);
    }
  },

  async keys_are_derived_from_the_output() {
    const Report = z.object({ email: z.string().trim().toLowerCase(), format: z.string().default("pdf") });
    const queue = queueOf(Report, { partitionKey: (each) => each.email, uniqueKey: (each) => `${each.email}:${each.format}` });
    await queue.publish(client, { email: "ada@example.com", format: "pdf" });
    const { partitionKey, uniqueKey } = await delivered(queue, { email: " Ada@example.com" });
    assert.deepEqual([partitionKey, uniqueKey], ["ada@example.com", "ada@example.com:pdf"]);
  },

  async integers_and_dates_arrive_as_the_schema_declares_them() {
    const integers = [ID, 1234567890123456800n, 1234567890123456768n, 5n];
    const fields = [
      ...[z.coerce.bigint(), z.bigint(), z.int64()].map((schema) => [schema, integers]),
      [z.number(), [1e16, Date.now() * 1e6, 5]],
      ...[z.date(), z.coerce.date()].map((schema) => [schema, [new Date(5)]]),
    ];
    for (const [schema, values] of fields) {
      const message = { values, other: 5 };
      const Message = z.object({ values: z.array(schema), other: z.number() });
      assert.deepEqual((await delivered(queueOf(Message), message)).message, message);
      assert.deepEqual((await returned(queueOf(z.number(), Message), message)).result, message);
    }
    assert.deepEqual(lines, []);
  },

  async the_digits_of_another_program_fit_a_number_unless_it_would_round_them() {
    const queue = queueOf(z.number());
    await client.publishBatch(queue.name, [{ message: 1799156737123000000n }, { message: ID }]);
    const seen = [];
    await drain(queue, (job) => void seen.push(job.message));
    assert.deepEqual(seen, [1799156737123000000]);
  },

  async a_value_that_would_change_is_refused_with_its_field() {
    class Refund {
      order = 17;
    }
    class PartialRefund extends Refund {
      get cents() {
        return 500;
      }
    }
    const refused = [
      [queueOf(), { at: new Date() }, /at is an instance of Date, but would arrive as a string/],
      [queueOf(), { ids: [5n] }, /ids\.0 is a bigint, but would arrive as a number/],
      [queueOf(), [undefined], /0 is undefined, but would arrive as null/],
      [queueOf(), { refund: new PartialRefund() }, /refund is an instance of PartialRefund/],
      [queueOf(z.object({ extra: z.unknown() })), { extra: { at: new Date() } }, /extra\.at is an instance of Date/],
      [queueOf(z.object({ id: z.string().transform(() => randomUUID()) })), { id: "" }, /id would arrive with another value/],
      [queueOf(z.object({ link: z.instanceof(URL) })), { link: new URL(url) }, /but not its JSON: link: /],
    ];
    for (const [queue, value, message] of refused) {
      await assert.rejects(queue.publish(client, value), { name: "TypeError", message });
      assert.throws(() => queue.outboxRow(value), { name: "TypeError", message });
      await assert.rejects(client.topic(queue.name), { code: "topic_not_found" });
    }
    assert.deepEqual((await delivered(queueOf(), new Refund())).message, { order: 17 });
  },

  async an_output_with_private_state_is_made_again_from_its_input() {
    class Limit {
      #most;
      constructor({ most }) {
        this.#most = most;
      }
      get most() {
        return this.#most;
      }
    }
    const queue = queueOf(z.object({ most: z.number().optional() }).transform((fields) => new Limit(fields)));
    assert.equal((await delivered(queue, { most: 3 })).message.most, 3);
  },

  async an_asynchronous_schema_is_awaited_or_refused() {
    const queue = queueOf(z.object({ price: Cents.refine(async () => await setTimeout(1, true)) }));
    const message = { price: 3 };
    const publishing = queue.publish(client, message);
    message.price = 4;
    await publishing;
    const seen = [];
    await drain(queue, (job) => {
      assert.throws(() => queue.forward(job, [message]), /^TypeError: the schema is asynchronous/);
      seen.push(job.message);
    });
    assert.deepEqual(seen, [{ price: 300 }]);
    assert.throws(() => queue.outboxRow({ price: 3 }), /^TypeError: the schema is asynchronous/);
  },

  async a_result_that_fits_can_be_read() {
    const results = [[z.string().optional(), undefined], [z.void(), undefined], [z.null(), null], [z.date(), new Date(5)]];
    for (const [schema, value] of results) assert.deepEqual((await returned(queueOf(z.number(), schema), value)).result, value);
    assert.deepEqual(lines, []);
  },

  async a_result_that_does_not_fit_is_logged_and_not_stored() {
    const results = [
      [queueOf(z.number(), z.object({ total: z.number() })), { total: "secret" }, /total: expected number$/],
      [queueOf({ keepOutcomeMs: "1h" }), { at: new Date() }, /at is an instance of Date/],
    ];
    for (const [queue, value, why] of results) {
      const job = await returned(queue, value);
      assert.deepEqual([job.status, job.hasResult, lines.length], ["acked", false, 1]);
      assert.match(job.resultError, why);
      assert.match(lines.pop(), why);
    }
  },

  async a_job_that_forwards_needs_no_result() {
    const queue = queueOf(z.number(), z.string());
    await queue.publish(client, 0);
    assert.deepEqual([await drain(queue, (job) => queueOf().forward(job, [1])), lines], [1, []]);
  },

  async a_misfit_writes_one_short_line_without_its_values() {
    const text = `\x1b[2J4111111111111111\n    at forged\u2028${"x".repeat(100_000)}`;
    const misfits = [
      [z.strictObject({}), { [text]: 1 }],
      [z.number({ error: ({ input }) => `received ${input}` }), text],
      [z.string().transform((digits) => BigInt(digits)), text],
      [z.record(z.string(), z.number()), { [text.replace(/\d{16}/, "")]: "" }],
    ];
    for (const [schema, message] of misfits) {
      const queue = queueOf(schema);
      await client.putTopic(queue.name, { retry: { minMs: "1h", maxMs: "1h" } });
      const { id } = await client.publish(queue.name, message);
      assert.equal(await drain(queue, () => {}), 0);
      assert.equal(lines.length, 1);
      assert.match(lines[0], /^[ -~]{1,400}$/);
      assert.doesNotMatch(lines.pop(), /4111/);
      const { error, traceback } = await client.job(queue.name, id);
      assert.doesNotMatch(error, /\p{Cc}/u);
      assert.doesNotMatch(traceback ?? "", /^at forged/m);
    }
  },

  async a_newer_worker_gets_the_message_that_an_older_one_does_not_know() {
    const newer = queueOf(z.object({ kind: z.enum(["mail", "sms"]) }), z.string());
    const older = new Queue(newer.name, z.object({ kind: z.enum(["mail"]) }));
    const { id } = await newer.publish(client, { kind: "sms" });
    assert.equal(await drain(older, () => {}), 0);
    const { status, error } = await client.job(newer.name, id);
    assert.notEqual(status, "dead");
    assert.match(error, /does not fit its schema: kind: /);
    assert.match(lines[0], /failed for message .* does not fit its schema: kind: /);
    while ((await drain(newer, (job) => job.message.kind)) === 0) await setTimeout(50);
    assert.equal((await newer.wait(client, id)).result, "sms");
  },

  async a_generator_as_a_handler_fails_its_job() {
    for (const handler of [function* () {}, async function* () {}]) {
      const [typed, named] = [queueOf(z.number()), randomUUID()];
      const ids = [(await typed.publish(client, 0)).id, (await client.publish(named, 0)).id];
      assert.deepEqual([await drain(typed, handler), await client.worker(named, handler).drain()], [0, 0]);
      assert.match((await client.job(typed.name, ids[0])).error, /^TypeError: .*generator/);
      assert.match((await client.job(named, ids[1])).error, /^TypeError: .*generator/);
    }
  },

  async a_job_waits_for_as_long_as_its_handler_says() {
    for (const Outcome of [Postpone, RetryLater]) {
      const queue = queueOf();
      const { id } = await queue.publish(client, 0);
      await drain(queue, () => Promise.reject(new Outcome("30d")));
      const [{ nextTryAt }] = (await client.job(queue.name, id)).consumers;
      assert.equal(Math.round((Date.parse(nextTryAt) - Date.now()) / DAY_MS), 30);
    }
  },

  async a_delay_beyond_a_year_is_refused() {
    for (const Outcome of [Postpone, RetryLater]) {
      assert.deepEqual([new Outcome("30d").delayMs, new Outcome("365d").delayMs], [30 * DAY_MS, 365 * DAY_MS]);
      for (const delay of ["366d", 365 * DAY_MS + 1, Infinity, "Fri, 31 Dec 2100 00:00:00 GMT"])
        assert.throws(() => new Outcome(delay), RangeError);
    }
  },
};

await cases[name]();
