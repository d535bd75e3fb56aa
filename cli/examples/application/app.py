# Python, with nats-py[nkeys]. Save this program as app.py.
#
#   python3 app.py                 checks the connection
# @if publisher
#   python3 app.py publish TEXT    stores a message
# @end
# @if worker
#   python3 app.py work            prints messages and acknowledges them, so no other worker gets them
# @end

import asyncio
import logging
# @line password: import os
import random
import socket
import ssl
import sys
# @if publisher
import time
import uuid
# @end

import nats

SERVERS = "tls://nats.example.org:4224".split(",")
# @if publisher
# @line undeclared: # The spec declares no stream for this subject. Make sure that one exists before you publish.
SUBJECT = "orders.example"
# @end
# @if worker
STREAM = "ORDERS"
CONSUMER = "billing"
# @end


class FailoverTransport(nats.aio.client.TcpTransport):
    """Tries the addresses of a DNS name in random order. nats-py alone never gets past a silent first address."""

    async def connect(self, uri, *args, **kwargs):
        records = await asyncio.get_running_loop().getaddrinfo(uri.hostname, uri.port, type=socket.SOCK_STREAM)
        random.shuffle(records)
        for family, _, _, _, address in records:
            host = f"[{address[0]}]" if family == socket.AF_INET6 else address[0]
            try:
                return await super().connect(uri._replace(netloc=f"{host}:{uri.port}"), *args, **kwargs)
            except (OSError, asyncio.TimeoutError) as error:
                last_error = error
        raise last_error


nats.aio.client.TcpTransport = FailoverTransport
# Otherwise asyncio waits 30 seconds for a dead server before the client can try another.
asyncio.constants.SSL_SHUTDOWN_TIMEOUT = 1
# Python 3.11 logs this harmless warning when a connection that was upgraded to TLS closes.
logging.getLogger("asyncio").addFilter(lambda record: "true from eof_received()" not in record.getMessage())


async def report_error(error):
    """Prints one line. By default, nats-py prints a traceback for every server that it cannot reach."""
    print(f"the client reports {type(error).__name__}: {error}", file=sys.stderr)


async def connect(servers=SERVERS, **options):
    return await nats.connect(
        servers,
        # @if private_ca
        tls=ssl.create_default_context(cafile="ca.pem"),
        # @end
        # @line public_ca: tls=ssl.create_default_context(),
        # @if key
        nkeys_seed="shop.nk",
        # @end
        # @line password: user="shop",
        # @line password: password=os.environ["SHOP_PASSWORD"],
        name="shop",
        inbox_prefix="_INBOX_shop",
        # A frozen node does not close its connections, so only unanswered pings reveal it.
        ping_interval=2,
        max_outstanding_pings=2,
        max_reconnect_attempts=-1,
        reconnect_time_wait=0.5,
        error_cb=report_error,
        **options,
    )


# @if publisher
async def publish(client, subject, data, message_id):
    """Stores a message, and retries for 30 seconds. After an exception, it may or may not be stored."""
    deadline = time.monotonic() + 30
    while True:
        try:
            # Every attempt has the same ID, so the stream drops repeats within its duplicate_window.
            return await client.jetstream().publish(subject, data, timeout=1, headers={"Nats-Msg-Id": message_id})
        except (nats.errors.Error, asyncio.TimeoutError) as error:
            if client.is_closed or time.monotonic() > deadline:
                raise
            print(f"retrying message {message_id}: {error}", file=sys.stderr)
            await asyncio.sleep(0.25)


# @end
# @if worker
async def work(client, stream, consumer, handle):
    """Passes each message of an existing pull consumer to handle, and acknowledges it if that succeeds."""
    subscription = await client.jetstream().pull_subscribe_bind(consumer, stream)
    while True:
        try:
            # A request can be lost when the consumer's leader changes, so a longer wait means a longer stall.
            [message] = await subscription.fetch(1, timeout=1)
        except asyncio.TimeoutError:
            continue
        except nats.errors.Error as error:
            if client.is_closed:
                raise
            print(f"retrying the fetch from {stream}/{consumer}: {error}", file=sys.stderr)
            await asyncio.sleep(0.25)
            continue

        try:
            await handle(message)
            await message.ack()
        except Exception as error:
            print(f"a message was not acknowledged: {error!r}", file=sys.stderr)


async def handle_message(message):
    # Workers must tolerate duplicates: a message can arrive again, even after it was acknowledged.
    # If a job can outlast the consumer's ack_wait, call message.in_progress() while it runs.
    print("received", message.data.decode(errors="replace"), flush=True)


# @end
async def main(args):
    async with await connect() as client:
        if not args:
            print("connected")
        # @if publisher
        elif len(args) == 2 and args[0] == "publish":
            # Prefer an ID that survives a restart of this program, such as an order number.
            ack = await publish(client, SUBJECT, args[1].encode(), str(uuid.uuid4()))
            print(f"stored in {ack.stream} at sequence {ack.seq}")
        # @end
        # @if worker
        elif args == ["work"]:
            await work(client, STREAM, CONSUMER, handle_message)
        # @end
        else:
            sys.exit("unknown arguments; the first lines of this program list its commands")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
