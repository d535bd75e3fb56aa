"""Uses a stream, a key-value bucket and an object store with nats-py, and prints the outcome of each step.

Usage: python3 presets.py SNIPPET TIMEOUT_SECONDS STEP...

SNIPPET is the code that `morpheus user show` prints. A request that the server denies times out in this client.
If the variable URL is set, the client connects there instead, with INBOX, and over WebSocket with KEY_FILE and CA_FILE.
DOMAIN selects a JetStream domain.
"""

import asyncio
import os
import ssl
import sys

import nats

KEYS = 60
VALUE = b"v" * 100_000
OBJECT = b"o" * 8_000_000


async def consume(jetstream):
    subscription = await jetstream.pull_subscribe_bind("billing", "ORDERS")
    [message] = await subscription.fetch(1, timeout=timeout)
    await message.ack_sync(timeout=timeout)


async def unpin(jetstream):
    await jetstream.unpin_consumer("ORDERS", "pinned", "jobs")


async def write_kv(jetstream):
    bucket = await jetstream.key_value("config")
    for number in range(KEYS):
        await bucket.put(f"key{number}", VALUE)
    await bucket.create("lock", b"1")
    await bucket.delete("lock")


async def read_kv(jetstream):
    bucket = await jetstream.key_value("config")
    assert (await bucket.get("key0")).value == VALUE
    watcher = await bucket.watchall(ignore_deletes=True)
    received = 0
    while received < KEYS * len(VALUE):
        entry = await watcher.updates(timeout=timeout)
        received += len(entry.value) if entry else 0


async def write_objects(jetstream):
    store = await jetstream.object_store("uploads")
    await store.put("draft", b"1")
    await store.delete("draft")
    await store.put("large", OBJECT)


async def read_objects(jetstream):
    store = await jetstream.object_store("uploads")
    assert (await store.get("large")).data == OBJECT
    assert "large" in [info.name for info in await store.list()]


async def delete_stream(jetstream):
    await jetstream.delete_stream("ORDERS")


async def connect_to(url):
    options = {"inbox_prefix": os.environ["INBOX"]}
    if url.startswith("wss:"):
        options.update(nkeys_seed=os.environ["KEY_FILE"], tls=ssl.create_default_context(cafile=os.environ["CA_FILE"]))
    return await nats.connect(url, **options)


async def main(steps):
    url = os.getenv("URL")
    client = await (connect_to(url) if url else snippet["connect"]())
    for step in steps:
        try:
            await globals()[step](client.jetstream(timeout=timeout, domain=os.getenv("DOMAIN")))
            print(step, "ok", flush=True)
        except (nats.errors.TimeoutError, asyncio.TimeoutError):
            print(step, "refused", flush=True)
        except (nats.errors.NoRespondersError, nats.js.errors.ServiceUnavailableError, nats.js.errors.NoStreamResponseError):
            # A leaf node does not pass a denied request on.
            print(step, "refused", flush=True)
    await client.close()


snippet = {"__name__": "app"}
exec(sys.argv[1], snippet)
timeout = float(sys.argv[2])
asyncio.run(main(sys.argv[3:]))
