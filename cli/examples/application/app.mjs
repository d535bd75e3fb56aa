// Node.js, with @nats-io/transport-node and @nats-io/jetstream. Save this program as app.mjs.
//
//   node app.mjs                 checks the connection
// @if publisher
//   node app.mjs publish TEXT    stores a message
// @end
// @if worker
//   node app.mjs work            prints messages and acknowledges them, so no other worker gets them
// @end

// @if publisher
import { randomUUID } from "node:crypto";
// @end
import fs from "node:fs";
// @if jetstream
import { setTimeout as sleep } from "node:timers/promises";
// @end
import { fileURLToPath } from "node:url";
// @if jetstream
import { jetstream } from "@nats-io/jetstream";
// @end
import * as nats from "@nats-io/transport-node";

const SERVERS = "tls://nats.example.org:4224".split(",");
// @if publisher
// @line undeclared: // The spec declares no stream for this subject. Make sure that one exists before you publish.
const SUBJECT = "orders.example";
// @end
// @if worker
const STREAM = "ORDERS";
const CONSUMER = "billing";
// @end

export function connect(options = {}) {
  return nats.connect({
    servers: SERVERS,
    // @if private_ca
    tls: { caFile: "ca.pem" },
    // @end
    // @line public_ca: tls: {},
    // @if key
    authenticator: nats.nkeyAuthenticator(Buffer.from(fs.readFileSync("shop.nk", "utf8").trim())),
    // @end
    // @line password: user: "shop",
    // @line password: pass: process.env["SHOP_PASSWORD"],
    name: "shop",
    inboxPrefix: "_INBOX_shop",
    timeout: 3000,
    // A frozen node does not close its connections, so only unanswered pings reveal it.
    pingInterval: 2000,
    maxPingOut: 2,
    maxReconnectAttempts: -1,
    reconnectTimeWait: 500,
    ...options,
  });
}

// @if publisher
// Stores a message, and retries for 30 seconds. After an exception, it may or may not be stored.
export async function publish(client, subject, data, messageId) {
  const deadline = performance.now() + 30_000;
  while (true) {
    try {
      // Every attempt has the same ID, so the stream drops repeats within its duplicate_window.
      return await jetstream(client).publish(subject, data, { msgID: messageId, timeout: 1000 });
    } catch (error) {
      if (client.isClosed() || performance.now() > deadline) throw error;
      console.error(`retrying message ${messageId}: ${error.cause ?? error}`);
      await sleep(250);
    }
  }
}

// @end
// @if worker
// Passes each message of an existing pull consumer to handle, and acknowledges it if that succeeds.
export async function work(client, stream, consumerName, handle) {
  const consumer = await jetstream(client).consumers.get(stream, consumerName);
  while (true) {
    let message;
    try {
      // A request can be lost when the consumer's leader changes, so a longer wait means a longer stall.
      message = await consumer.next({ expires: 1000, bind: true });
    } catch (error) {
      if (client.isClosed()) throw error;
      console.error(`retrying the fetch from ${stream}/${consumerName}: ${error}`);
      await sleep(250);
    }
    if (!message) continue;

    try {
      await handle(message);
      message.ack();
    } catch (error) {
      console.error(`a message was not acknowledged: ${error}`);
    }
  }
}

async function handleMessage(message) {
  // Workers must tolerate duplicates: a message can arrive again, even after it was acknowledged.
  // If a job can outlast the consumer's ack_wait, call message.working() while it runs.
  console.log("received", message.string());
}

// @end
async function main(args) {
  const client = await connect();
  if (args.length === 0) {
    console.log("connected");
    // @if publisher
  } else if (args.length === 2 && args[0] === "publish") {
    // Prefer an ID that survives a restart of this program, such as an order number.
    const ack = await publish(client, SUBJECT, args[1], randomUUID());
    console.log(`stored in ${ack.stream} at sequence ${ack.seq}`);
    // @end
    // @if worker
  } else if (args.length === 1 && args[0] === "work") {
    await work(client, STREAM, CONSUMER, handleMessage);
    // @end
  } else {
    console.error("unknown arguments; the first lines of this program list its commands");
    process.exitCode = 1;
  }
  await client.close();
}

// A program that imports this file gets only its functions.
if (fs.existsSync(process.argv[1]) && fs.realpathSync(process.argv[1]) === fileURLToPath(import.meta.url)) {
  await main(process.argv.slice(2));
}
