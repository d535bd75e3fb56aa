// The steps of presets.py, with the official Node.js client. The test puts the code of `morpheus user show` before them,
// which imports version 2 or 3 of the client as `nats`. The variables are those of presets.py.
// Usage: node --input-type=module --eval CODE TIMEOUT_SECONDS STEP...
import assert from "node:assert";
import { jetstream as openJetStream } from "@nats-io/jetstream";
import { Kvm } from "@nats-io/kv";
import { Objm } from "@nats-io/obj";
import WebSocket from "ws";

const KEYS = 60;
const VALUE = new Uint8Array(100_000).fill(118);
const OBJECT = new Uint8Array(8_000_000).fill(111);

const [seconds, ...names] = process.argv.slice(1);
const timeout = seconds * 1000;
const { URL: url, INBOX: inboxPrefix, DOMAIN: domain, KEY_FILE, CA_FILE } = process.env;

function connectTo(servers) {
  if (!servers.startsWith("wss:")) return nats.connect({ servers, inboxPrefix });
  return nats.wsconnect({
    servers,
    inboxPrefix,
    authenticator: nats.nkeyAuthenticator(Buffer.from(fs.readFileSync(KEY_FILE, "utf8").trim())),
    wsFactory: async (url) => ({ socket: new WebSocket(url, { ca: fs.readFileSync(CA_FILE) }), encrypted: true }),
  });
}

const client = await (url ? connectTo(url) : connect());
const isVersion2 = "jetstream" in client;
const js = isVersion2 ? client.jetstream({ timeout, domain }) : openJetStream(client, { timeout, domain });
const openBucket = (name) => (isVersion2 ? js.views.kv(name, { bindOnly: true }) : new Kvm(js).open(name));
const openStore = (name) => (isVersion2 ? js.views.os(name) : new Objm(js).open(name));

const steps = {
  async consume() {
    const consumer = await js.consumers.get("ORDERS", "billing");
    assert(await (await consumer.next()).ackAck({ timeout }));
  },
  async unpin() {
    // Version 2 has no call for this.
    if (isVersion2) assert(!(await client.request(`${js.apiPrefix}.CONSUMER.UNPIN.ORDERS.pinned`, '{"group":"jobs"}', { timeout })).json().error);
    else await (await js.jetstreamManager()).consumers.unpin("ORDERS", "pinned", "jobs");
  },
  async write_kv() {
    const bucket = await openBucket("config");
    for (let number = 0; number < KEYS; number++) await bucket.put(`key${number}`, VALUE);
    await bucket.create("lock", "1");
    await bucket.delete("lock");
  },
  async read_kv() {
    const bucket = await openBucket("config");
    assert.deepEqual([...(await bucket.get("key0")).value], [...VALUE]);
    let received = 0;
    for await (const entry of await bucket.watch({ ignoreDeletes: true })) {
      received += entry.value.length;
      if (received >= KEYS * VALUE.length) break;
    }
  },
  async write_objects() {
    const store = await openStore("uploads");
    await store.putBlob({ name: "draft" }, new Uint8Array(1));
    await store.delete("draft");
    await store.putBlob({ name: "large" }, OBJECT);
  },
  async read_objects() {
    const store = await openStore("uploads");
    assert.equal(Buffer.compare(await store.getBlob("large"), OBJECT), 0);
    assert((await store.list()).some((info) => info.name === "large"));
  },
  async delete_stream() {
    await (await js.jetstreamManager()).streams.delete("ORDERS");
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
