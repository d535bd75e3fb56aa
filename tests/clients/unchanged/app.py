"""An application that knows only a URL. It publishes, consumes and uses a bucket, and prints a line for each round.

Usage: python3 app.py URL CONSUMER
"""

import asyncio
import sys

import nats


async def work(jetstream, name):
    await jetstream.publish(f"moved.{name}", b"job")
    subscription = await jetstream.pull_subscribe_bind(name, "MOVED")
    try:
        [message] = await subscription.fetch(1)
        await message.ack_sync()
    finally:
        await subscription.unsubscribe()

    bucket = await jetstream.key_value("settings")
    await bucket.put(name, b"value")
    assert (await bucket.get(name)).value == b"value"


async def main(url, name):
    client = await nats.connect(url)
    while True:
        try:
            await work(client.jetstream(), name)
            print("worked", flush=True)
        except (TimeoutError, nats.errors.Error) as error:
            print(repr(error), file=sys.stderr, flush=True)
        await asyncio.sleep(0.5)


asyncio.run(main(*sys.argv[1:]))
