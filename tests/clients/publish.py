"""Publishes to a stream with nats-py until it is killed.

Usage: python3 publish.py URLS SEED_FILE CA_FILE SUBJECT
"""

import asyncio
import ssl
import sys

import nats


async def main(urls, seed_file, ca_file, subject):
    tls = ssl.create_default_context(cafile=ca_file)
    # The test stops the first server.
    client = await nats.connect(urls.split(","), tls=tls, nkeys_seed=seed_file, dont_randomize=True)
    while True:
        try:
            await client.jetstream().publish(subject, b"hello", timeout=2)
            print("stored through", client._server_info["server_name"], flush=True)
        except nats.errors.Error as error:
            print("failed:", repr(error), flush=True)
        await asyncio.sleep(0.2)


asyncio.run(main(*sys.argv[1:]))
