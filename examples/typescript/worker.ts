import { ack, pull } from "./client";
import "./nodes";

const LEASE_MS = 30_000;

/** Thrown for a message that no retry can help. */
export class Hopeless extends Error {}

export async function work(topic: string, consumer: string, handle: (message: any, deliveryCount: number) => unknown) {
  const path = { topic, consumer };
  while (true) {
    const pulled = await pull({ path, body: { waitMs: 20_000, leaseMs: LEASE_MS }, throwOnError: true });
    for (const { message, deliveryCount, lease } of pulled.data?.deliveries ?? []) {
      const id = lease!.id;
      const extend = () => ack({ path, body: { extend: [{ id, leaseMs: LEASE_MS }] } });
      const extending = setInterval(extend, LEASE_MS / 3);
      try {
        await handle(message, deliveryCount ?? 1);
        await ack({ path, body: { ack: [id] } });
      } catch (error) {
        const reason = String(error);
        await ack({ path, body: error instanceof Hopeless ? { reject: [{ id, reason }] } : { nack: [{ id }] } });
      } finally {
        clearInterval(extending);
      }
    }
  }
}
