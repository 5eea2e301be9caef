// Generates schemas with values. Each value arrives equal and with its classes, as a message and as a result, or its
// publish throws. The clock that defaults read moves on before each of the two is read.
// The arguments are a node's URL, the module of a release of Zod, and a seed.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { inspect } from "node:util";
import { Client, Handlers, Queue } from "falconq-cluster";

const [url, library, seed] = process.argv.slice(2);
const { z } = await import(library);
const COUNT = 400;

let state = Number(seed) + 1;
function below(limit) {
  state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
  return Math.floor((state / 2 ** 32) * limit);
}
const oneOf = (...choices) => choices[below(choices.length)];
const several = (make) => Array.from({ length: below(4) }, make);

const text = () => oneOf("", " Ada ", "17", "é😀\n", "1970-01-01T00:00:00.005Z", ": 1234567890123456789");
const number = () => oneOf(0, 5, -19.9, 2 ** 53, 1e16, 1e21, 5e-324, 1799156737123 * 1e6, below(1e9) * 1e10);
const integer = () => oneOf(0n, -5n, 2n ** 53n, 2n ** 70n, 1234567890123456800n, 1234567890123456768n + BigInt(below(256)));
const date = () => new Date(below(2e9) * 1001);

let today = 1;

class Account {
  name = text();
  greet() {}
}
class Admin extends Account {
  undeclared = "secret";
}

/** A type is a schema with a maker of its inputs. Unless it `mayChange`, none of them may be refused. */
const type = (schema, make, mayChange = false) => ({ schema, make, mayChange });
const LEAVES = [
  () => type(z.string(), text),
  () => type(z.string().trim().toLowerCase(), text),
  () => type(z.number(), number),
  () => type(z.boolean(), () => oneOf(true, false)),
  () => type(z.enum(["a", "b"]), () => oneOf("a", "b")),
  () => type(oneOf(z.bigint(), z.coerce.bigint()), integer),
  () => type(z.coerce.bigint(), () => String(integer())),
  () => type(oneOf(z.date(), z.coerce.date()), date),
  () => type(z.number().transform((euros) => euros * 100), () => below(1000)),
  () => type(z.string().transform((each) => each.split("")), text),
  () => type(z.string().transform((each) => `${each}!`).refine((each) => each.length > 0), text),
  () => type(z.array(z.string()).transform((each) => new Set(each)), () => several(text)),
  () => type(z.object({ name: z.string() }), () => oneOf(new Account(), new Admin())),
  () => type(z.unknown(), () => oneOf(text, number, integer, date, () => [undefined], () => new Account(), () => NaN)(), true),
  () => type(z.map(z.string(), z.number()), () => new Map([["a", 1]]), true),
];
const BRANCHES = {
  array: (one) => type(z.array(one.schema), () => several(one.make), one.mayChange),
  record: (one) => type(z.record(z.string(), one.schema), () => ({ [text()]: one.make() }), one.mayChange),
  nullable: (one) => type(one.schema.nullable(), () => oneOf(null, one.make()), one.mayChange),
  tuple: (one, other) => type(z.tuple([one.schema, other.schema]), () => [one.make(), other.make()], one.mayChange || other.mayChange),
  union: (one, other) => type(z.union([one.schema, other.schema]), () => oneOf(one, other).make(), true),
  object: (one, other) => {
    const schema = z.object({ a: one.schema, b: other.schema.optional(), format: z.string().default("pdf") });
    const make = () => ({ a: one.make(), ...oneOf({}, { b: other.make() }), undeclared: "secret" });
    return type(schema, make, one.mayChange || other.mayChange);
  },
  drawn: (one) => {
    const schema = z.object({ a: one.schema, id: z.string().default(() => `drawn ${randomUUID()}`) });
    return type(schema, () => ({ a: one.make() }), true);
  },
  dated: (one) => {
    const fields = z.object({ a: one.schema, due_day: z.string().default(() => `day ${today}`) });
    const renamed = oneOf(({ a, due_day }) => ({ a, dueDay: due_day }), ({ a, due_day }) => ({ a, billed: `on ${due_day}` }));
    const schema = oneOf(fields, fields.transform(renamed));
    return type(schema, () => ({ a: one.make() }), one.mayChange);
  },
  renamed: (one) => {
    const schema = z.object({ user_id: one.schema }).transform((fields) => ({ userId: fields.user_id }));
    return type(schema, () => ({ user_id: one.make(), undeclared: "secret" }), one.mayChange);
  },
};

function typeOf(depth) {
  if (depth === 0 || below(5) === 0) return { ...oneOf(...LEAVES)(), branches: [] };
  const branch = oneOf(...Object.keys(BRANCHES));
  const parts = Array.from({ length: BRANCHES[branch].length }, () => typeOf(depth - 1));
  return { ...BRANCHES[branch](...parts), branches: [branch, ...parts.flatMap((part) => part.branches)] };
}

/** The text shows every type and class, and is independent of the client's own comparison. */
const shown = (value) => inspect(value, { depth: null, sorted: true, breakLength: Infinity, compact: true });
const withoutDraws = (value) => shown(value).replace(/drawn [\da-f-]{36}/g, "drawn");

const types = Array.from({ length: COUNT }, () => typeOf(3));
const inputs = types.map(({ make }, at) => ({ at, value: make() }));
const Message = z.discriminatedUnion("at", types.map(({ schema }, at) => z.object({ at: z.literal(at), value: schema })));
const [keyed, handled, ids] = [new Map(), new Map(), new Map()];
const queue = new Queue(randomUUID(), Message, Message, { partitionKey: (message) => void keyed.set(message.at, message) });
const client = new Client(url);

await Promise.all(
  inputs.map(async (input, at) => {
    try {
      ids.set(at, (await queue.publish(client, input)).id);
    } catch (error) {
      assert.ok(error instanceof TypeError && types[at].mayChange, `${shown(input)} was refused: ${error}`);
    }
  }),
);
const outputs = () => inputs.map((input, at) => ids.has(at) && withoutDraws(Message.parse(input)));
const published = outputs();
today++;
const returned = outputs();
const handlers = new Handlers();
handlers.on(queue, (job) => {
  handled.set(job.message.at, job);
  return inputs[job.message.at];
});
assert.equal(await handlers.drain(client), ids.size);
today++;
for (const [at, id] of ids) {
  const { message, raw } = handled.get(at);
  const expected = published[at];
  assert.equal(withoutDraws(message), expected);
  assert.equal(shown(keyed.get(at)), shown(message));
  assert.equal(withoutDraws((await queue.wait(client, id)).result), returned[at]);
  // A renaming schema stores the fields that it reads, and a record that a union tries first reads all of them.
  const has = (branch) => types[at].branches.includes(branch);
  const readsAll = has("union") && has("record") && (has("renamed") || has("dated"));
  assert.ok(readsAll || !raw.includes("secret") || expected.includes("secret"), `${raw} has an undeclared field`);
}
assert.ok(ids.size > COUNT * 0.7 && ids.size < COUNT, `${ids.size} of ${COUNT} were accepted`);
console.log(`${ids.size} arrived equal, and ${COUNT - ids.size} were refused`);
