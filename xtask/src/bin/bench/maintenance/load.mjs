// Publishes, consumes and reads a key with nats.js. clients.rs describes the arguments and the output.
import fs from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { jetstream } from "@nats-io/jetstream";
import { Kvm } from "@nats-io/kv";
import * as nats from "@nats-io/transport-node";
import * as printed from "./app.mjs";

const INTERVAL_MS = 200;

// The functions of the printed program, without any of its settings.
const libraryDefaults = {
  connect(options) {
    const authenticator = nats.nkeyAuthenticator(Buffer.from(fs.readFileSync("shop.nk", "utf8").trim()));
    return nats.connect({ tls: { caFile: "ca.pem" }, authenticator, ...options });
  },
  async publish(client, subject, data, msgID) {
    while (true) {
      try {
        return await jetstream(client).publish(subject, data, { msgID });
      } catch {
        await sleep(250);
      }
    }
  },
  async work(client, stream, consumerName, handle) {
    const consumer = await jetstream(client).consumers.get(stream, consumerName);
    for await (const message of await consumer.consume()) {
      await handle(message);
      message.ack();
    }
  },
};

async function runClient(app, node, stream, servers) {
  const client = await app.connect({ servers: [...servers.slice(node), ...servers.slice(0, node)], noRandomize: true });
  const bucket = await new Kvm(client).open("config", { allow_direct: true });

  function report(event, number, started) {
    console.log(`${node} ${event} ${number} ${started} ${Date.now()}`);
  }

  async function attempt(event, number, operation) {
    const started = Date.now();
    try {
      await operation;
      report(event, number, started);
    } catch {
      report(`${event}_failed`, number, started);
    }
  }

  app.work(client, stream, "worker", (message) => report("handle", message.string(), Date.now()));
  for (let number = 0; ; number++) {
    attempt("publish", number, app.publish(client, stream, `${number}`, `${number}`));
    attempt("read", number, bucket.get("key"));
    await sleep(INTERVAL_MS);
  }
}

const [settings, prefix, ...servers] = process.argv.slice(2);
const app = settings === "printed" ? printed : libraryDefaults;
await Promise.all(servers.map((_, node) => runClient(app, node, `${prefix}-${node}`, servers)));
