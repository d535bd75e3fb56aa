"""Tests a forest's web page in a real browser and takes screenshots of it. tools/pictures.sh runs it.

usage: browser.py URL PICTURES PAGES UPGRADE KILL

  URL       the web page of a three-node forest
  PICTURES  the directory for the screenshots
  PAGES     a directory with fifty.html (a forest of fifty nodes) and hung.html (a forest whose share hangs)
  UPGRADE   a shell command that upgrades nats-server on the three nodes
  KILL      a shell command that kills one of the nodes

It exits with 1 if axe-core finds an accessibility violation, or if the page is too slow, is too large or does not
update itself."""

import base64
import json
import os
import socket
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from pathlib import Path

from publisher import Client, create_stream

AXE = Path(".tools/pictures/axe_playwright_python/axe.min.js").read_text()
DESKTOP, PHONE = (1000, 760), (390, 840)
MAX_FIRST_PAINT_MS = 1000
MAX_PAGE_BYTES = 100_000


class Browser:
    """A W3C WebDriver session with headless Chromium."""

    def __init__(self):
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self.root = f"http://127.0.0.1:{free.getsockname()[1]}"
        self.session = None
        self.driver = subprocess.Popen(["chromedriver", f"--port={self.root.rsplit(':', 1)[1]}"], stdout=subprocess.DEVNULL)
        args = ["--headless=new", "--disable-gpu", "--hide-scrollbars", "--disable-background-networking", "--disable-sync"]
        if os.geteuid() == 0:
            args.append("--no-sandbox")
        capabilities = {"alwaysMatch": {"goog:chromeOptions": {"args": args}}}
        wait_until("chromedriver to start", lambda: self.call("GET", "/status")["ready"])
        self.session = f"/session/{self.call('POST', '/session', {'capabilities': capabilities})['sessionId']}"

    def call(self, method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.root + path, data, {"Content-Type": "application/json"}, method=method)
        return json.load(urllib.request.urlopen(request, timeout=60))["value"]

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
        path.write_bytes(base64.b64decode(self.call("GET", self.session + "/screenshot")))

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


def publish(ip):
    """Creates two streams with messages, so that the page has streams to show."""
    for name, count in [("ORDERS", 400), ("MAIL", 30)]:
        create_stream(ip, name, name.lower())
        client = Client(ip)
        for _ in range(count):
            client.publish(name.lower(), bytes(2048))
            client.read_reply()


def main(url, pictures, pages, upgrade, kill_command):
    browser = Browser()
    try:
        failures = check_pages(browser, url, pictures, pages, upgrade, kill_command)
    finally:
        browser.close()
    sys.exit("\n".join(failures) or None)


def check_pages(browser, url, pictures, pages, upgrade, kill_command):
    failures = []
    publish(urllib.parse.urlsplit(url).hostname)
    wait_until("the page to list the streams", lambda: b">30</td>" in urllib.request.urlopen(url).read())
    size = len(urllib.request.urlopen(url).read())
    print(f"page size with three nodes: {size} bytes")
    if size > MAX_PAGE_BYTES:
        failures.append(f"the page has {size} bytes, over the limit of {MAX_PAGE_BYTES}")
    browser.post("/url", url=url)
    for name, size, scheme in [("healthy", DESKTOP, "light"), ("healthy-dark", DESKTOP, "dark"), ("phone", PHONE, "light")]:
        browser.emulate(size, scheme)
        browser.screenshot(pictures / f"{name}.png")
        failures += [f"{name}: {violation}" for violation in browser.accessibility_violations()]
    browser.emulate(DESKTOP, "light")
    # The page is never reloaded from here on, so it must update itself.
    versions = "return new Set([...document.querySelectorAll('.parts tbody td:nth-child(3)')].map(cell => cell.innerText)).size"
    with subprocess.Popen(upgrade, shell=True) as upgrading:
        wait_until("the page to show two engine versions", lambda: browser.script(versions) > 1)
        browser.screenshot(pictures / "upgrade.png")
        failures += [f"during an upgrade: {violation}" for violation in browser.accessibility_violations()]
    if upgrading.returncode:
        sys.exit("the upgrade failed")
    start = time.time()
    subprocess.run(kill_command, shell=True, check=True)
    wait_until("the page to show the dead node", lambda: "no response" in browser.script("return document.body.innerText"))
    print(f"a dead node is shown after {time.time() - start:.1f} s")
    routes_down = "return document.querySelectorAll('.route-down').length"
    wait_until("the page to show two routes as down", lambda: browser.script(routes_down) == 2)
    browser.screenshot(pictures / "forest.png")
    failures += [f"with a dead node: {violation}" for violation in browser.accessibility_violations()]
    browser.post("/url", url=(pages / "hung.html").resolve().as_uri())
    browser.screenshot(pictures / "share-hung.png")
    failures += [f"with a hung share: {violation}" for violation in browser.accessibility_violations()]
    browser.post("/url", url=(pages / "fifty.html").resolve().as_uri())
    paints = "return performance.getEntriesByName('first-contentful-paint').map(paint => paint.startTime)"
    wait_until("the first paint of the page with fifty nodes", lambda: browser.script(paints))
    paint = browser.script(paints)[0]
    print(f"fifty nodes: first paint after {paint:.0f} ms")
    if paint > MAX_FIRST_PAINT_MS:
        failures.append(f"first paint with fifty nodes took {paint:.0f} ms, over the limit of {MAX_FIRST_PAINT_MS} ms")
    return failures


main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]), *sys.argv[4:])
