import { createMessage } from "./client";
import "./nodes";

async function main() {
  const headers = { "Idempotency-Key": "build-17" };
  const published = await createMessage({ path: { topic: "jobs" }, headers, body: { message: { build: 17 } } });
  console.log(published.data ? "published" : published.error);
}

main();
