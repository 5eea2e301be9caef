// A schema's default is stored, or its publish throws. The arguments are a node's URL and the name of a case.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { scope, type } from "arktype";
import { Client, Handlers, Question, Queue } from "falconq-cluster";
import * as v from "valibot";
import { z } from "zod";
import { z as z41 } from "zod-4.1";
import * as mini from "zod/mini";
import { z as z3 } from "zod/v3";

const [url, name] = process.argv.slice(2);
const client = new Client(url);
const logger = { warn: console.error, error: console.error };
const [JANUARY, FEBRUARY] = ["2027-01-31", "2027-02-01"];
let now = JANUARY;
const today = () => now;
const midnight = () => new Date(now);

/** The same schemas in each library. `given` is a default that passes through its schema. */
const zodOf = (zod, given) => ({
  text: zod.string(),
  date: zod.date(),
  set: zod.set(zod.string()),
  literal: zod.literal,
  object: zod.object,
  array: zod.array,
  union: zod.union,
  convert: (schema, change) => (schema.transform ? schema.transform(change) : zod.pipe(schema, zod.transform(change))),
  given,
});
const LIBRARIES = {
  zod: zodOf(z, z.prefault),
  mini: zodOf(mini, mini.prefault),
  zod3: zodOf(z3, (schema, value) => schema.default(value)),
  valibot: {
    text: v.string(),
    date: v.date(),
    set: v.set(v.string()),
    literal: v.literal,
    object: v.object,
    array: v.array,
    union: v.union,
    convert: (schema, change) => v.pipe(schema, v.transform(change)),
    given: v.optional,
  },
  arktype: {
    text: type("string"),
    date: type("Date"),
    set: type("Set"),
    literal: (value) => type.unit(value),
    object: type,
    array: (schema) => schema.array(),
    union: ([one, other]) => one.or(other),
    convert: (schema, change) => schema.pipe(change),
    given: (schema, value) => schema.default(value),
  },
};

const queueOf = (...given) => new Queue(randomUUID(), ...given);
const asBill = ({ day }) => ({ billingDay: day });
const BILL = { billingDay: JANUARY };
const billOf = ({ convert, object, given, text }) => convert(object({ day: given(text, today) }), asBill);

async function drain(queue, handler) {
  const handlers = new Handlers({ logger });
  handlers.on(queue, handler);
  return await handlers.drain(client);
}

/** Publishes in January, and returns the job that a handler gets in February. */
async function delivered(schema, message, options) {
  const queue = queueOf(schema, options);
  now = JANUARY;
  await queue.publish(client, message);
  now = FEBRUARY;
  let seen;
  assert.equal(await drain(queue, (job) => void (seen = job)), 1);
  return seen;
}

async function allArrive(rows, label = "") {
  for (const [index, [schema, message, expected]] of rows.entries()) {
    const arrived = await delivered(schema, message).then((job) => job.message, String);
    assert.deepEqual([label, index, arrived], [label, index, expected]);
  }
}

async function inEachLibrary(rowsOf) {
  for (const [label, library] of Object.entries(LIBRARIES)) await allArrive(rowsOf(library), label);
}

const cases = {
  async a_default_is_stored_whatever_the_schema_makes_of_it() {
    await inEachLibrary(({ convert, object, given, text, date }) => [
      [convert(object({ day: given(text, today) }), asBill), {}, BILL],
      [convert(object({ day: given(date, midnight) }), asBill), {}, { billingDay: new Date(JANUARY) }],
      [convert(object({ day: given(text, today) }), ({ day }) => day.length + day), {}, `10${JANUARY}`],
      [object({ day: given(convert(text, (day) => `on ${day}`), today) }), {}, { day: `on ${JANUARY}` }],
    ]);
    await allArrive([
      [z.object({ day: z.string().default(today) }).transform(asBill), {}, BILL],
      [z.object({ day: z.string().default(today) }).partial().transform(asBill), { day: undefined }, BILL],
      [z.object({ day: z.string().default(today).transform((day) => `on ${day}`) }), {}, { day: `on ${JANUARY}` }],
      [z.object({ day: z.iso.datetime().transform((day) => new Date(day)).default(midnight) }).transform(asBill), {}, { billingDay: new Date(JANUARY) }],
      [z.string().default(today).transform((day) => `on ${day}`).pipe(z.string()).array(), [undefined], [`on ${JANUARY}`]],
      [z.preprocess((value) => value, billOf(LIBRARIES.zod)), {}, BILL],
      [v.pipe(v.object({ day: v.nullish(v.string(), today) }), v.transform(asBill)), { day: null }, BILL],
      [v.pipeAsync(v.objectAsync({ day: v.optionalAsync(v.string(), async () => now) }), v.transform(asBill)), {}, BILL],
    ]);
  },

  async a_default_is_stored_in_objects_arrays_and_unions() {
    await inEachLibrary((library) => {
      const { convert, object, array, union, literal, given, text } = library;
      const Bill = billOf(library);
      const tagged = (kind, draw) => convert(object({ kind: literal(kind), day: given(text, draw) }), asBill);
      return [
        [convert(object({ all: array(Bill) }), ({ all }) => ({ bills: all })), { all: [{}, { day: "x" }] }, { bills: [BILL, { billingDay: "x" }] }],
        [object({ one: object({ bill: Bill }) }), { one: { bill: {} } }, { one: { bill: BILL } }],
        [object({ bill: given(Bill, () => ({})) }), {}, { bill: BILL }],
        [union([tagged("a", () => "never"), tagged("b", today)]), { kind: "b" }, BILL],
        [array(union([text, Bill])), ["x", {}], ["x", BILL]],
      ];
    });
    const Bill = billOf(LIBRARIES.zod);
    const Tree = z.lazy(() => z.object({ bill: Bill, parts: z.array(Tree) }));
    const { tree } = scope({ tree: { bill: billOf(LIBRARIES.arktype), parts: "tree[]" } }).export();
    const kinds = ["a", "b"].map((kind) => z.object({ kind: z.literal(kind), bill: Bill }));
    await allArrive([
      ...[Tree, tree].map((schema) => [schema, { bill: {}, parts: [{ bill: {}, parts: [] }] }, { bill: BILL, parts: [{ bill: BILL, parts: [] }] }]),
      [z.record(z.string(), Bill), { a: {} }, { a: BILL }],
      [z.tuple([Bill], Bill), [{}, {}], [BILL, BILL]],
      [z.discriminatedUnion("kind", kinds), { kind: "b", bill: {} }, { kind: "b", bill: BILL }],
      [z.intersection(z.object({ id: z.number() }), z.object({ bill: Bill })), { id: 1, bill: {} }, { id: 1, bill: BILL }],
    ]);
  },

  async a_given_value_is_stored_although_it_equals_the_default() {
    await inEachLibrary((library) => [[billOf(library), { day: JANUARY }, BILL]]);
    const Bill = z.object({ day: z.string().optional() }).transform(({ day }) => ({ billingDay: day ?? today() }));
    await allArrive([[Bill, { day: JANUARY }, BILL]]);
  },

  async each_item_has_its_own_random_default_and_keys_see_the_same() {
    for (const { convert, object, array, given, text, set } of Object.values(LIBRARIES)) {
      const fields = { id: given(text, () => randomUUID()), day: given(text, today), tags: given(set, () => new Set()) };
      const Lines = array(convert(object(fields), ({ id, day }) => ({ line: id, billingDay: day })));
      const { message, partitionKey } = await delivered(Lines, [{}, {}], { partitionKey: ([{ line }]) => line });
      assert.deepEqual([message[0].line, message[1].billingDay], [partitionKey, JANUARY]);
      assert.notEqual(message[0].line, message[1].line);
    }
  },

  async results_and_answers_store_their_defaults() {
    for (const library of Object.values(LIBRARIES)) {
      const first = queueOf(z.number(), billOf(library));
      const question = new Question(randomUUID(), z.number(), billOf(library), { timeoutMs: "1h" });
      now = JANUARY;
      const [plain, asking] = await first.publishBatch(client, [0, 1]);
      await drain(first, (job) => (job.message ? question.ask(job, 0) : {}));
      await question.answer(client, {}, { to: first, flow: asking.id });
      now = FEBRUARY;
      let answer;
      while (!answer) await drain(question, async (job) => void (answer = await question.answerOf(job)));
      assert.deepEqual([(await first.wait(client, plain.id)).result, answer], [BILL, BILL]);
    }
  },

  async a_drawn_default_that_cannot_be_stored_is_refused() {
    const parsed = (text) => JSON.parse(text);
    const { zod, valibot, arktype } = LIBRARIES;
    const refused = [
      [z.object({ day: z.string().transform((day) => `on ${day}`).default(today) }), {}],
      [z.object({ day: z.union([z.date(), z.string()]).default(midnight) }), {}],
      [z41.object({ day: z41.number().transform((ms) => new Date(ms)).default(midnight) }), {}],
      [z.string().transform(parsed).pipe(billOf(zod)), "{}"],
      [z.codec(z.string(), billOf(zod), { decode: parsed }), "{}"],
      [v.pipe(v.string(), v.parseJson(), billOf(valibot)), "{}"],
      [z3.preprocess(parsed, z3.object({ day: z3.date().default(midnight) })), "{}"],
      [arktype.object({ day: type("Set").default(() => new Set([now])) }), {}],
    ];
    for (const [schema, message] of refused) {
      const queue = queueOf(schema);
      await assert.rejects(queue.publish(client, message), /^TypeError: .*the default of day can't be stored/);
      await assert.rejects(client.topic(queue.name), { code: "topic_not_found" });
    }
  },

  async a_constant_default_needs_no_storing() {
    await inEachLibrary(({ object, given, set }) => [[object({ tags: given(set, () => new Set()) }), {}, { tags: new Set() }]]);
    const words = z.string().transform((text) => text.split(" "));
    const Format = z3.object({ format: z3.string().default("pdf") });
    await allArrive([
      [z.object({ price: z.number().transform((euros) => euros * 100).default(300) }), {}, { price: 300 }],
      ...[z, z3].map((zod) => [zod.object({ most: zod.number().default(Infinity) }), {}, { most: Infinity }]),
      ...[z, z3].map((zod) => [zod.object({ tags: zod.set(zod.string()).default(new Set(["a"])) }), {}, { tags: new Set(["a"]) }]),
      [v.object({ tags: v.optional(v.set(v.string()), new Set(["a"])) }), {}, { tags: new Set(["a"]) }],
      [z.object({ note: z.string().min(1).default("") }), {}, { note: "" }],
      [z.object({ one: words.default(["a"]), other: words.default(() => []) }), {}, { one: ["a"], other: [] }],
      [z.object({ options: z.object({ day: z.string().default(today) }).default({}) }), {}, { options: {} }],
      [z3.preprocess((text) => JSON.parse(text), Format), "{}", { format: "pdf" }],
    ]);
  },

  async storing_a_default_never_changes_the_message() {
    const dated = z.object({ day: z.string() }).transform(() => "dated");
    const undated = z.object({ day: z.string().default("none") }).transform(() => "undated");
    await allArrive([
      [z.union([dated, undated]), {}, "undated"],
      [z3.object({ day: z3.date().default(midnight) }).partial(), {}, {}],
      [z.object({ day: z.preprocess((day) => day, z.string().default(today)).nullable() }), { day: null }, { day: null }],
      [z.codec(z.object({ on: z.string() }), z.object({ day: z.string().default(today) }), { decode: ({ on }) => ({ day: on }) }), { on: "x" }, { day: "x" }],
      [v.partial(v.object({ day: v.optional(v.string(), today) })), {}, {}],
      [type({ "day?": type("string").configure({ default: "only an annotation" }) }), {}, {}],
    ]);
    const { raw } = await delivered(billOf(LIBRARIES.zod), { passwordHash: "secret" });
    assert.deepEqual(JSON.parse(raw), { day: JANUARY });
  },

  async a_default_that_no_schema_declares_is_stored_under_its_own_name_in_either_case() {
    const inCamelCase = ({ user_id, due_day = today() }) => ({ userId: user_id, dueDay: due_day });
    const schemas = [
      z.object({ user_id: z.number(), due_day: z.string().optional() }).transform(inCamelCase),
      { "~standard": { validate: (value) => ({ value: inCamelCase(value) }) } },
    ];
    await allArrive(schemas.map((schema) => [schema, { user_id: 1 }, { userId: 1, dueDay: JANUARY }]));
  },
};

await cases[name]();
