// Publishes to a stream with the official Node.js client until it is killed.
// Usage: node publish.cjs URLS SEED_FILE CA_FILE SUBJECT
//
// It sets no server name for TLS, because the URLs that morpheus prints must work as they are.
const { readFileSync } = require("node:fs");
const { setTimeout: delay } = require("node:timers/promises");
const WebSocket = require("ws");
const { connect, nkeyAuthenticator, wsconnect } = require("@nats-io/transport-node");

async function main(urls, seedFile, caFile, subject) {
  const options = {
    servers: urls.split(","),
    authenticator: nkeyAuthenticator(Buffer.from(readFileSync(seedFile, "utf8").trim())),
    // The test stops the first server.
    noRandomize: true,
    wsFactory: async (url) => ({ socket: new WebSocket(url, { ca: readFileSync(caFile) }), encrypted: true }),
  };
  const client = await (urls.startsWith("wss:") ? wsconnect(options) : connect({ ...options, tls: { caFile } }));
  for (;;) {
    try {
      const acknowledgement = (await client.request(subject, "hello", { timeout: 2000 })).json();
      if (acknowledgement.seq) console.log(`stored through ${client.info.server_name}`);
    } catch (error) {
      console.log(`failed: ${error}`);
    }
    await delay(200);
  }
}

main(...process.argv.slice(2));
