// The application of app.py, with the official Node.js client, which takes a login only as options.
// Usage: node app.cjs URL CONSUMER
const assert = require("node:assert");
const { setTimeout } = require("node:timers/promises");
const { jetstream } = require("@nats-io/jetstream");
const { Kvm } = require("@nats-io/kv");
const { connect } = require("@nats-io/transport-node");

async function work(js, name) {
  await js.publish(`moved.${name}`, "job");
  const consumer = await js.consumers.get("MOVED", name);
  assert(await (await consumer.next()).ackAck());

  const bucket = await new Kvm(js).open("settings");
  await bucket.put(name, "value");
  assert.equal((await bucket.get(name)).string(), "value");
}

async function main(url, name) {
  const { host, username, password } = new URL(url);
  const client = await connect({ servers: host, ...(username && { user: username, pass: password }) });
  for (;;) {
    await work(jetstream(client), name).then(() => console.log("worked"), console.error);
    await setTimeout(500);
  }
}

main(...process.argv.slice(2));
