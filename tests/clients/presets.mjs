// The steps of presets.py, with the official Node.js client. The test puts the code of `morpheus user show` before them.
// Usage: node --input-type=module --eval CODE TIMEOUT_SECONDS STEP...
import assert from "node:assert";
import { jetstream, jetstreamManager } from "@nats-io/jetstream";
import { Kvm } from "@nats-io/kv";
import { Objm } from "@nats-io/obj";

const KEYS = 60;
const VALUE = new Uint8Array(100_000).fill(118);
const OBJECT = new Uint8Array(8_000_000).fill(111);

const [seconds, ...names] = process.argv.slice(1);
const timeout = seconds * 1000;
const client = await connect();
const js = jetstream(client, { timeout });

const steps = {
  async consume() {
    const consumer = await js.consumers.get("ORDERS", "billing");
    assert(await (await consumer.next()).ackAck({ timeout }));
  },
  async write_kv() {
    const bucket = await new Kvm(js).open("config");
    for (let number = 0; number < KEYS; number++) await bucket.put(`key${number}`, VALUE);
    await bucket.create("lock", "1");
    await bucket.delete("lock");
  },
  async read_kv() {
    const bucket = await new Kvm(js).open("config");
    assert.deepEqual([...(await bucket.get("key0")).value], [...VALUE]);
    let received = 0;
    for await (const entry of await bucket.watch({ ignoreDeletes: true })) {
      received += entry.value.length;
      if (received >= KEYS * VALUE.length) break;
    }
  },
  async write_objects() {
    const store = await new Objm(js).open("uploads");
    await store.putBlob({ name: "draft" }, new Uint8Array(1));
    await store.delete("draft");
    await store.putBlob({ name: "large" }, OBJECT);
  },
  async read_objects() {
    const store = await new Objm(js).open("uploads");
    assert.equal(Buffer.compare(await store.getBlob("large"), OBJECT), 0);
    assert((await store.list()).some((info) => info.name === "large"));
  },
  async delete_stream() {
    await (await jetstreamManager(client, { checkAPI: false })).streams.delete("ORDERS");
  },
};

for (const name of names) {
  try {
    await steps[name]();
    console.log(name, "ok");
  } catch (error) {
    if (!/permissions violation/i.test(`${error} ${error.cause}`)) throw error;
    console.log(name, "refused");
  }
}
await client.close();
