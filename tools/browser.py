"""Tests a forest's web page in a real browser and takes screenshots of it. tools/pictures.sh runs it.

usage: browser.py URL NODE_IP PICTURES LARGE_PAGE KILL

  URL         the address that `morpheus open` printed for the three-node forest grove
  NODE_IP     the address of its first node
  PICTURES    the directory for the screenshots
  LARGE_PAGE  a saved page of a forest with thirty nodes
  KILL        a shell command that kills the second node

It exits with 1 if axe-core finds an accessibility violation, if anything is cut off or squeezed, if the browser's console
has an error, or if the page is too large, does not update itself or hides that it is out of date."""

import base64
import json
import os
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

from publisher import Client, create_stream

AXE = Path(".tools/pictures/axe_playwright_python/axe.min.js").read_text()
# Viewports, as width and height in CSS pixels.
DESKTOP = (1200, 760)
TABLET = (1024, 760)
PHONE = (390, 840)
# axe-core is slow on a busy machine.
BROWSER_TIMEOUT_S = 180
MAX_PAGE_BYTES = 100_000
# Returns the elements that extend beyond their panel or the page.
FIND_CUT_OFF_ELEMENTS = """
    return [...document.querySelectorAll('#top-bar *, main *')].filter(element => {
        const box = element.getBoundingClientRect();
        const limit = (element.parentElement.closest('.mesh, .panel') ?? document.body).getBoundingClientRect();
        return box.width > 0 && (box.left < limit.left - 1 || box.right > limit.right + 1);
    }).map(element => element.outerHTML.slice(0, 100))"""

# Returns the replicas and badges that are broken over several lines, because another column has taken their room.
FIND_SQUEEZED_ELEMENTS = """
    return [...document.querySelectorAll('.replicas li.pass, td .badge')]
        .filter(element => element.offsetHeight > 32).map(element => element.innerText)"""


class Browser:
    """A W3C WebDriver session with headless Chromium."""

    def __init__(self):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self.root = f"http://127.0.0.1:{free.getsockname()[1]}"
        self.session = None
        self.driver = subprocess.Popen(["chromedriver", f"--port={self.root.rsplit(':', 1)[1]}"], stdout=subprocess.DEVNULL)
        args = ["--headless=new", "--disable-gpu", "--hide-scrollbars", "--disable-background-networking", "--disable-sync"]
        args += ["--disable-quic", "--no-first-run", "--disable-component-update"]
        if os.geteuid() == 0:
            args.append("--no-sandbox")
        capabilities = {"alwaysMatch": {"goog:chromeOptions": {"args": args}, "timeouts": {"script": BROWSER_TIMEOUT_S * 1000}}}
        capabilities["alwaysMatch"]["goog:loggingPrefs"] = {"browser": "WARNING"}
        wait_until("chromedriver to start", lambda: self.call("GET", "/status")["ready"])
        self.session = f"/session/{self.call('POST', '/session', {'capabilities': capabilities})['sessionId']}"

    def call(self, method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.root + path, data, {"Content-Type": "application/json"}, method=method)
        try:
            return json.load(urllib.request.urlopen(request, timeout=BROWSER_TIMEOUT_S))["value"]
        except urllib.error.HTTPError as error:
            sys.exit(f"chromedriver failed at {path}: {json.load(error)['value']['message']}")

    def post(self, path, **body):
        return self.call("POST", self.session + path, body)

    def script(self, text):
        return self.post("/execute/sync", script=text, args=[])

    def emulate(self, size, scheme):
        metrics = {"width": size[0], "height": size[1], "deviceScaleFactor": 1, "mobile": size == PHONE}
        self.post("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=metrics)
        features = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        self.post("/goog/cdp/execute", cmd="Emulation.setEmulatedMedia", params=features)

    def screenshot(self, path):
        """Saves the whole page, including what is below the viewport."""
        width, height = self.script("return [document.body.offsetWidth, document.body.offsetHeight]")
        clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
        image = self.post("/goog/cdp/execute", cmd="Page.captureScreenshot", params={"clip": clip, "captureBeyondViewport": True})
        path.write_bytes(base64.b64decode(image["data"]))

    def wait_for_text(self, *parts):
        def is_shown():
            text = self.script("return document.body.innerText")
            return all(part in text for part in parts)

        try:
            wait_until(f"the page to show {parts}", is_shown)
        except SystemExit:
            print(f"The page shows:\n{self.script('return document.body.innerText')}", file=sys.stderr)
            raise

    def console_errors(self):
        """Returns the errors and warnings that the browser has logged since the last call."""
        return [entry["message"] for entry in self.post("/se/log", type="browser")]

    def set_offline(self, is_offline):
        conditions = {"offline": is_offline, "latency": 0, "throughput": -1}
        self.post("/chromium/network_conditions", network_conditions=conditions)

    def accessibility_violations(self):
        script = AXE + "\nconst done = arguments[0]; axe.run().then(result => done(result.violations), err => done([String(err)]));"
        violations = self.post("/execute/async", script=script, args=[])
        return [
            violation
            if isinstance(violation, str)
            else f"{violation['id']}: {violation['help']} {violation['nodes'][0]['html'][:200]}"
            for violation in violations
        ]

    def close(self):
        if self.session:
            self.call("DELETE", self.session)
        self.driver.terminate()


def wait_until(description, condition):
    deadline = time.time() + 60
    while time.time() < deadline:
        try:
            if condition():
                return
        except OSError:
            pass
        time.sleep(0.1)
    sys.exit(f"timed out after 60 s waiting for {description}")


def start_applications(ip):
    """Creates two streams and a client that publishes to each. Returns the clients, which are still connected."""
    clients = []
    for stream, application, count in [("ORDERS", "checkout", 1200), ("MAIL", "mailer", 30)]:
        create_stream(ip, stream, stream.lower())
        client = Client(ip, application)
        for _ in range(count):
            client.publish(stream.lower(), bytes(2048))
            client.read_reply()
        clients.append(client)
    return clients


def inspect(browser, state):
    """Returns the faults of the current page on a light desktop, a light tablet and a dark phone, with one node expanded."""
    failures = []
    browser.script("document.querySelector('.node:last-child').open = true")
    for size, scheme in [(DESKTOP, "light"), (TABLET, "light"), (PHONE, "dark")]:
        browser.emulate(size, scheme)
        faults = browser.accessibility_violations()
        faults += [f"cut off: {element}" for element in browser.script(FIND_CUT_OFF_ELEMENTS)]
        faults += [f"squeezed: {element}" for element in browser.script(FIND_SQUEEZED_ELEMENTS)]
        failures += [f"{state}, {size[0]} px, {scheme}: {fault}" for fault in faults]
    browser.script("document.querySelector('.node[open]').open = false")
    return failures + [f"{state}, console: {error}" for error in browser.console_errors()]


def inspect_crowded(browser, ip):
    """Returns the faults of the page with long names and more clients than it shows at first, and removes both again."""
    stream, consumer = "CUSTOMER_NOTIFICATION_DELIVERIES_EU", "notification_delivery_worker_europe_west1"
    create_stream(ip, stream, "notifications")
    clients = [Client(ip, f"listener-{number}") for number in range(58)]
    request = {"stream_name": stream, "config": {"durable_name": consumer, "ack_policy": "explicit"}}
    clients[0].publish(f"$JS.API.CONSUMER.DURABLE.CREATE.{stream}.{consumer}", json.dumps(request).encode())
    clients[0].read_reply()
    clients[0].publish("notifications", b"hello")
    browser.wait_for_text(consumer, "58 connections", "8 more")
    browser.script("document.querySelector('#more-clients').open = true")
    browser.wait_for_text("listener-57")
    failures = inspect(browser, "crowded")

    clients[1].publish(f"$JS.API.STREAM.DELETE.{stream}", b"")
    clients[1].read_reply()
    for client in clients:
        client.server.close()
    return failures


def check_age_is_shown_while_offline(browser):
    browser.set_offline(True)
    browser.wait_for_text("is not responding", "This page shows the state of", " s ago.")
    browser.set_offline(False)
    wait_until("the page to be current", lambda: not browser.script("return document.body.className"))
    # The failed requests are no faults.
    browser.console_errors()


def take_screenshots(browser, pictures, state, scheme):
    for suffix, size in [("", DESKTOP), ("-phone", PHONE)]:
        browser.emulate(size, scheme)
        browser.screenshot(pictures / f"page-{state}{suffix}.png")


def check_pages(browser, url, node_ip, pictures, large_page, kill_command):
    browser.post("/url", url=url)
    failures = inspect_crowded(browser, node_ip)
    check_age_is_shown_while_offline(browser)
    # The page is not reloaded until the node is dead, so it must update itself.
    clients = start_applications(node_ip)
    subprocess.run(["morpheus", "backup", "create", "grove"], check=True)
    browser.wait_for_text("Healthy", "all streams available", "2 streams", f"{len(clients)} connections", "1 backup")
    client_count = "return document.querySelector('#client-count').innerText"
    wait_until("the agents to count the clients", lambda: browser.script(client_count) == str(len(clients)))
    size = len(urllib.request.urlopen(url).read())
    print(f"page size with three nodes: {size} bytes")
    if size > MAX_PAGE_BYTES:
        failures.append(f"the page has {size} bytes, over the limit of {MAX_PAGE_BYTES}")
    failures += inspect(browser, "healthy")
    take_screenshots(browser, pictures, "healthy", "light")

    subprocess.run(kill_command, shell=True, check=True)
    outage = ["2 of 3 nodes up", "grove-node-2: the node is unreachable", "all streams available", "1 of 3 up"]
    browser.wait_for_text(*outage, "under-replicated", "Symptoms")
    failures += inspect(browser, "dead node")
    take_screenshots(browser, pictures, "dead-node", "dark")

    browser.post("/url", url=f"http://{node_ip}:8223/")
    browser.wait_for_text(*outage)
    failures += inspect(browser, "the agent's own page")
    browser.post("/url", url=large_page.resolve().as_uri())
    return failures + inspect(browser, "thirty nodes")


def main(url, node_ip, pictures, large_page, kill_command):
    browser = Browser()
    try:
        failures = check_pages(browser, url, node_ip, Path(pictures), Path(large_page), kill_command)
    finally:
        browser.close()
    sys.exit("\n".join(failures) or None)


if __name__ == "__main__":
    main(*sys.argv[1:])
