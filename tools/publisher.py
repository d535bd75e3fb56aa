"""A minimal NATS client that creates streams and publishes messages, using only the standard library."""

import json
import re
import socket
import sys


class Client:
    """A connection to a node's client port, 4222."""

    def __init__(self, ip, name=""):
        self.server = socket.create_connection((ip, 4222), timeout=10)
        options = json.dumps({"verbose": False, "pedantic": False, "name": name, "lang": "python"})
        self.server.sendall(f"CONNECT {options}\r\nSUB replies 1\r\n".encode())

    def publish(self, subject, payload):
        self.server.sendall(f"PUB {subject} replies {len(payload)}\r\n".encode() + payload + b"\r\n")

    def read_reply(self):
        """Waits for the first reply, and returns everything received so far."""
        received = b""
        while not re.search(rb"MSG replies 1 \d+\r\n.*\r\n", received, re.S):
            received += self.server.recv(65536)
        return received.decode(errors="replace")


def create_stream(ip, name, subject):
    """Creates a stream with three replicas and file storage."""
    config = {"name": name, "subjects": [subject], "num_replicas": 3, "storage": "file", "retention": "limits"}
    client = Client(ip)
    client.publish(f"$JS.API.STREAM.CREATE.{name}", json.dumps(config).encode())
    response = client.read_reply()
    if '"error"' in response:
        sys.exit(f"failed to create stream {name}: {response}")
