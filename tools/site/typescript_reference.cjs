// Prints the body of the TypeScript reference, from the client's declarations and their comments.
// Its arguments are the folder of the TypeScript compiler and the client's index.ts.
const [compiler, index] = process.argv.slice(2);
const ts = require(compiler);

const program = ts.createProgram([index], { strict: true, module: ts.ModuleKind.NodeNext, target: ts.ScriptTarget.ESNext });
const checker = program.getTypeChecker();
const FIRST = ["Queue", "QueueOptions", "Question", "QuestionOptions", "Handlers", "Client", "ClientOptions", "Worker", "WorkerOptions", "RunOptions", "Job", "Delivery"];
const SCHEMA = /(?:components\["schemas"\]|Schemas)\["(\w+)"\](?!\[)/g;
const SCHEMA_ARRAY = /components\["schemas"\]\["(\w+)"\]\[\]/g;
const LINE_CHARS_MAX = 110;
/** These types have fields in common with another, which is not their base. Only that one explains them. */
const ALIKE = {
  ConsumerStateAnswer: "JobInfo",
  JobStep: "JobInfo",
  ListedJob: "JobInfo",
  OutboxOptions: "MessageOptions",
  QueueMessageOptions: "MessageOptions",
  QueueOptions: "MessageOptions",
  WorkerAnswer: "ConnectedWorker",
};
/** These results show the settings that another type explains. */
const SETTINGS = { Consumer: "ConsumerSettings", Schedule: "ScheduleOptions", Topic: "TopicSettings" };
/** These schemas get no section, because they repeat a setting's own type, or belong to features that this client does not offer. */
const LEFT_OUT = ["PlaceAnswer", "SchedulerAnswer", "RetryAnswer", "RetentionAnswer", "TopicQuotas", "CrashesAnswer", "FlowSummaryAnswer", "RemovalAnswer", "QueueSummaryAnswer"];

const exportsOf = (path) => checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(path)));
const exported = new Map(exportsOf(index).map((each) => [each.name, each.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(each) : each]));
const components = exportsOf(index.replace("index.ts", "api.ts")).find((each) => each.name === "components");
const schemas = checker.getTypeOfSymbol(checker.getDeclaredTypeOfSymbol(components).getProperty("schemas"));
/** The schemas of the HTTP API that the page has named so far. Each gets a section at the end. */
const named = new Set();

const link = (name) => `[\`${name}\`](#${name.toLowerCase()})`;
const oneLine = (text) => text.replace(/\s+/g, " ").trim();
const isOurs = (node) => !program.isSourceFileDefaultLibrary(node.getSourceFile()) && !node.getSourceFile().fileName.includes("node_modules");
const isPublic = (node) => !node.name?.getText().startsWith("#") && !ts.getJSDocTags(node).some((tag) => tag.tagName.text === "internal");

/** The generator of api.ts puts a schema's text into the tag `description`. */
function comment(documented) {
  const tag = documented.getJsDocTags(checker).find((each) => each.name === "description");
  return ts.displayPartsToString(tag?.text ?? documented.getDocumentationComment(checker));
}

function typeText(node) {
  const text = node.getText().replace(/\/\*\*.*?\*\//gs, "");
  if (/Schemas\["\w+"\]\[|JobFilter\[/.test(text)) return checker.typeToString(checker.getTypeFromTypeNode(node), undefined, ts.TypeFormatFlags.NoTruncation);
  return oneLine(text).replace(/(^|= )\| /, "$1").replace(SCHEMA, (_, name) => (named.add(name), name)).replace(SCHEMA_ARRAY, "$1[]");
}

const propertiesOf = (name) => checker.getDeclaredTypeOfSymbol(exported.get(name)).getProperties();
const fieldType = (field) => (field.declarations[0].type ? typeText(field.declarations[0].type) : checker.typeToString(checker.getTypeOfSymbol(field)));
const alternatives = (text) => text.split(" | ").sort().join();
const JOB_STATUS = alternatives(typeText(exported.get("JobStatus").declarations[0].type));

/** Returns the text of a type's fields. Those that another section explains are only named. */
function fields(name, properties) {
  const other = ALIKE[name] ?? SETTINGS[name];
  const isExplained = (field) => {
    const twin = other && propertiesOf(other).find((each) => each.name === field.name);
    // A rate is given as a text, but is shown as an object.
    return twin && (name in SETTINGS ? !fieldType(field).startsWith("RateBody") : comment(field) && comment(field) === comment(twin));
  };
  const shared = properties.filter(isExplained).map((each) => `\`${each.name}\``);
  return [shared.length ? `These fields mean the same as in ${link(other)}: ${shared.join(", ")}.` : "", table(properties.filter((each) => !isExplained(each)))];
}

function table(properties) {
  const rows = properties.map((each) => {
    const type = alternatives(fieldType(each)) === JOB_STATUS ? "JobStatus" : fieldType(each);
    const name = each.name + (each.flags & ts.SymbolFlags.Optional ? "?" : "");
    return `| \`${name}\` | \`${type.replaceAll(" | ", " or ")}\` | ${oneLine(comment(each)).replaceAll("|", "\\|")} |`;
  });
  return rows.length ? ["| field | type | meaning |", "|---|---|---|", ...rows].join("\n") : "";
}

function signature(name, node) {
  const generics = node.typeParameters ? `<${node.typeParameters.map((each) => each.getText()).join(", ")}>` : "";
  const parameters = node.parameters.map((each) => {
    const type = each.type ? typeText(each.type) : checker.typeToString(checker.getTypeAtLocation(each));
    const name = ts.isIdentifier(each.name) ? each.name.text : "options";
    return `${each.dotDotDotToken ? "..." : ""}${name}${each.questionToken || each.initializer ? "?" : ""}: ${type}`;
  });
  const [head, tail] = [`${name}${generics}(`, `)${node.type ? `: ${typeText(node.type)}` : ""}`];
  const line = head + parameters.join(", ") + tail;
  return line.length > LINE_CHARS_MAX ? `${head}\n${parameters.map((each) => `  ${each},\n`).join("")}${tail}` : line;
}

/** A function with overloads shows those, and not its implementation. Two that differ only in a consumer's name are shown as one. */
function callable(name, nodes) {
  const shown = nodes.length > 1 ? nodes.filter((each) => !each.body) : nodes;
  const texts = new Set(shown.map((each) => comment(checker.getSignatureFromDeclaration(each))));
  const withoutConsumer = (node) => node.parameters.map((each) => each.getText()).filter((text) => text !== "consumer: string").join();
  const twinOf = (node) => shown.find((each) => each !== node && withoutConsumer(each) === withoutConsumer(node));
  const signatures = shown
    .filter((each) => !twinOf(each) || twinOf(each).parameters.length < each.parameters.length)
    .map((each) => (twinOf(each) ? signature(name, each).replace("consumer: string", "[consumer: string]") : signature(name, each)));
  return [`\`\`\`typescript\n${signatures.join("\n")}\n\`\`\``, ...texts];
}

function section(name, symbol, type) {
  const [node] = symbol.declarations;
  const parts = [`## ${name}`, comment(symbol)];
  if (ts.isFunctionDeclaration(node)) return [`## ${name}`, ...callable(name, symbol.declarations)];
  if (ts.isVariableDeclaration(node)) return parts;
  const isObject = type.flags & (ts.TypeFlags.Object | ts.TypeFlags.Intersection) && !type.getCallSignatures().length;
  if (!isObject || (ts.isTypeAliasDeclaration(node) && node.typeParameters)) {
    const generics = node.typeParameters ? `<${node.typeParameters.map((each) => each.getText()).join(", ")}>` : "";
    return [...parts, `\`\`\`typescript\ntype ${name}${generics} = ${typeText(node.type)}\n\`\`\``];
  }
  const bases = (type.getBaseTypes() ?? []).filter((each) => exported.has(each.symbol?.name));
  if (bases.length) parts.push(`It extends ${bases.map((each) => link(each.symbol.name)).join(" and ")}.`);
  const isInherited = (each) => bases.some((base) => base.getProperty(each.name)?.declarations[0] === each.declarations[0]);
  const members = type.getProperties().filter((each) => isOurs(each.declarations[0]) && isPublic(each.declarations[0]));
  const own = members.filter((each) => !isInherited(each) && !(ts.isClassDeclaration(node) && each.name === "name" && !["Queue", "Question"].includes(name)));
  const constructors = ts.isClassDeclaration(node) ? node.members.filter(ts.isConstructorDeclaration) : [];
  if (constructors.length && (["Client", "Queue", "Question", "Handlers"].includes(name) || node.getSourceFile().fileName.endsWith("outcomes.ts")))
    parts.push(...callable(`new ${name}`, constructors));
  parts.push(...fields(name, own.filter((each) => !(each.flags & ts.SymbolFlags.Method))));
  for (const method of own.filter((each) => each.flags & ts.SymbolFlags.Method))
    parts.push(`### ${name}.${method.name}`, ...callable(method.name, method.declarations));
  return parts;
}

const parts = [...new Set([...FIRST, ...[...exported.keys()].sort()])].flatMap((name) =>
  section(name, exported.get(name), checker.getDeclaredTypeOfSymbol(exported.get(name))),
);
for (const name of named)
  if (!exported.has(name) && !LEFT_OUT.includes(name)) parts.push(...section(name, schemas.getProperty(name), checker.getTypeOfSymbol(schemas.getProperty(name))));
console.log(parts.filter(Boolean).join("\n\n"));
