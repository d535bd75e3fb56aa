"""Publishes, consumes and reads a key with nats-py. clients.rs describes the arguments and the output."""

import asyncio
import itertools
import ssl
import sys
import time

import nats

INTERVAL_SECONDS = 0.2


class LibraryDefaults:
    """The functions of the printed program, without any of its settings."""

    async def connect(self, servers, **options):
        tls = ssl.create_default_context(cafile="ca.pem")
        return await nats.connect(servers, tls=tls, nkeys_seed="shop.nk", **options)

    async def publish(self, client, subject, data, message_id):
        while True:
            try:
                return await client.jetstream().publish(subject, data, headers={"Nats-Msg-Id": message_id})
            except (nats.errors.Error, asyncio.TimeoutError):
                await asyncio.sleep(0.25)

    async def work(self, client, stream, consumer, handle):
        subscription = await client.jetstream().pull_subscribe_bind(consumer, stream)
        while True:
            try:
                [message] = await subscription.fetch()
                await handle(message)
                await message.ack()
            except asyncio.TimeoutError:
                pass
            except nats.errors.Error:
                await asyncio.sleep(0.25)


async def run_client(app, node, stream, servers):
    client = await app.connect(servers[node:] + servers[:node], dont_randomize=True)
    bucket = await client.jetstream().key_value("config")

    def report(event, number, started):
        print(node, event, number, int(started * 1000), int(time.time() * 1000), flush=True)

    async def attempt(event, number, operation):
        started = time.time()
        try:
            await operation
            report(event, number, started)
        except (nats.errors.Error, asyncio.TimeoutError):
            report(f"{event}_failed", number, started)

    async def handle(message):
        report("handle", int(message.data), time.time())

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(app.work(client, stream, "worker", handle))
        for number in itertools.count():
            tasks.create_task(attempt("publish", number, app.publish(client, stream, b"%d" % number, str(number))))
            tasks.create_task(attempt("read", number, bucket.get("key")))
            await asyncio.sleep(INTERVAL_SECONDS)


async def main(settings, prefix, *servers):
    if settings == "printed":
        # The import changes the library, so the clients with its defaults must not make it.
        import app
    else:
        app = LibraryDefaults()
    await asyncio.gather(*(run_client(app, node, f"{prefix}-{node}", list(servers)) for node in range(len(servers))))


asyncio.run(main(*sys.argv[1:]))
