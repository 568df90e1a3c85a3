"""Controls one page of headless Chromium with the DevTools protocol, over a pipe.

If PACSVAULT_TEST_SCREENSHOTS is set, `Page.check` saves screenshots in the directory that it names.
"""

import base64
import contextlib
import json
import os
import select
import shutil
import subprocess
import time
from pathlib import Path

TIMEOUT_SECONDS = 60
# Chromium expects the DevTools pipe on file descriptors 3 and 4.
PIPE_WRAPPER = 'exec "$@" 3<&0 4>&1 0</dev/null 1>/dev/null 2>"$0"'
# Chromium cannot create its sandbox in a container. Disabling it is acceptable because only local pages are loaded.
FLAGS = """--headless=new --remote-debugging-pipe --disable-gpu --no-sandbox --disable-dev-shm-usage --no-first-run
--disable-background-networking --disable-component-update --disable-sync --no-proxy-server""".split()
SHIFT = 8
SCREENSHOT_DIR = os.environ.get("PACSVAULT_TEST_SCREENSHOTS")
DESKTOP, PHONE = (1366, 768), (390, 860)
FIND_SERIOUS_VIOLATIONS = """axe.run({iframes: false, resultTypes: ["violations"]}).then(({violations}) => violations
    .filter(({impact}) => ["serious", "critical"].includes(impact))
    .map(({id, nodes}) => [id, nodes.map(({html, failureSummary}) => [html, failureSummary])]))"""
# The DevTools error code of an evaluation whose document no longer exists.
SERVER_ERROR = -32000


class DocumentReplaced(Exception):
    """The page navigated during an evaluation."""


class Page:
    """A browser with one page. Leaving the context fails if there was a script error or a policy violation."""

    def __init__(self, *extra_flags):
        self.directory = Path("chromium").resolve()
        self.directory.mkdir(exist_ok=True)
        program = next(filter(None, map(shutil.which, ["chromium", "chromium-browser", "google-chrome"])))
        profile = f"--user-data-dir={self.directory / 'profile'}"
        command = ["sh", "-c", PIPE_WRAPPER, self.directory / "chromium.log", program, *FLAGS, *extra_flags, profile]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.received = b""
        self.last_id = 0
        self.session = {}
        self.errors = []
        self.held_requests = []
        target = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", targetId=target["targetId"], flatten=True)
        for domain in ["Page", "Runtime", "Log"]:
            self.call(f"{domain}.enable")
        self.resize(*DESKTOP)

    def __enter__(self):
        return self

    def __exit__(self, error_type, *_):
        # Chromium exits when its pipe is closed.
        self.process.stdin.close()
        try:
            self.process.wait(TIMEOUT_SECONDS)
        finally:
            self.process.kill()
        assert error_type or not self.errors, self.errors

    def call(self, method, **parameters):
        self.last_id += 1
        request = {"id": self.last_id, "method": method, "params": parameters} | self.session
        self.process.stdin.write(json.dumps(request).encode() + b"\0")
        self.process.stdin.flush()
        while (message := self.read_message()).get("id") != self.last_id:
            self.record_event(message.get("method"), message.get("params"))
        if method == "Runtime.evaluate" and message.get("error", {}).get("code") == SERVER_ERROR:
            raise DocumentReplaced(message["error"])
        assert "error" not in message, (method, message["error"])
        return message["result"]

    def read_message(self):
        while b"\0" not in self.received:
            assert select.select([self.process.stdout], [], [], TIMEOUT_SECONDS)[0], "Chromium does not respond"
            chunk = os.read(self.process.stdout.fileno(), 1 << 20)
            assert chunk, f"Chromium exited; see {self.directory / 'chromium.log'}"
            self.received += chunk
        message, self.received = self.received.split(b"\0", 1)
        return json.loads(message)

    def record_event(self, name, event):
        if name == "Runtime.exceptionThrown":
            self.errors.append(event["exceptionDetails"])
        elif name == "Log.entryAdded" and event["entry"]["level"] == "error" and event["entry"]["source"] != "network":
            self.errors.append(event["entry"]["text"])
        elif name == "Fetch.requestPaused":
            self.held_requests.append(event["requestId"])

    def evaluate(self, script):
        response = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in response, (script, response["exceptionDetails"])
        return response["result"].get("value")

    def open(self, url):
        """Loads a new document, even if only the fragment of the URL changes."""
        self.call("Page.navigate", url="about:blank")
        self.wait_for("location.protocol === 'about:' && document.readyState === 'complete'")
        self.call("Page.navigate", url=url)
        self.wait_for("location.protocol === 'http:' && document.readyState === 'complete'")

    def get(self, selector, expression):
        """Returns a property of the first element that matches `selector`, or None."""
        return self.evaluate(f"document.querySelector({json.dumps(selector)})?.{expression}")

    def is_visible(self, selector):
        return bool(self.get(selector, "checkVisibility()"))

    def text(self, selector="body"):
        """Returns the visible text of an element."""
        return (self.get(selector, "innerText") or "") if self.is_visible(selector) else ""

    def wait_until(self, condition, description):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            with contextlib.suppress(DocumentReplaced):
                if condition():
                    return
            assert time.monotonic() < deadline, f"timed out waiting for {description}:\n{self.text()}\n{self.errors}"
            time.sleep(0.02)

    def wait_for(self, script):
        self.wait_until(lambda: self.evaluate(script), script)

    def wait_for_text(self, expected, selector="body"):
        self.wait_until(lambda: expected in self.text(selector), f"{expected!r} in {selector}")

    def click(self, selector):
        self.wait_until(lambda: self.is_visible(selector), selector)
        self.get(selector, "scrollIntoView({block: 'nearest', inline: 'nearest'})")
        self.drag(selector, 0, 0)

    def drag(self, selector, distance_x, distance_y):
        box = self.get(selector, "getBoundingClientRect().toJSON()")
        start = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        end = {"x": start["x"] + distance_x, "y": start["y"] + distance_y}
        self.call("Input.dispatchMouseEvent", type="mousePressed", button="left", clickCount=1, **start)
        if end != start:
            self.call("Input.dispatchMouseEvent", type="mouseMoved", button="left", buttons=1, **end)
        self.call("Input.dispatchMouseEvent", type="mouseReleased", button="left", clickCount=1, **end)

    def press(self, selector, key, modifiers=0):
        self.wait_until(lambda: self.is_visible(selector), selector)
        self.get(selector, "focus()")
        text = {"Enter": "\r", " ": " "}.get(key, "")
        self.call("Input.dispatchKeyEvent", type="keyDown", key=key, text=text, modifiers=modifiers)
        self.call("Input.dispatchKeyEvent", type="keyUp", key=key, modifiers=modifiers)

    def fill(self, selector, text):
        self.wait_until(lambda: self.is_visible(selector), selector)
        self.get(selector, "focus()")
        self.get(selector, "select()")
        self.call("Input.insertText", text=text)

    def hold_requests(self, pattern):
        """Holds all further requests whose URL matches `pattern`, until `release_requests` is called."""
        self.call("Fetch.enable", patterns=[{"urlPattern": pattern}])

    def next_held_request(self):
        self.wait_until(lambda: self.evaluate("true") and self.held_requests, "a held request")
        return self.held_requests.pop(0)

    def respond(self, status, body, headers=None):
        """Responds to the next held request in place of the server."""
        self.call(
            "Fetch.fulfillRequest",
            requestId=self.next_held_request(),
            responseCode=status,
            responseHeaders=[{"name": name, "value": value} for name, value in (headers or {}).items()],
            body=base64.b64encode(body.encode()).decode(),
        )

    def release_requests(self):
        self.call("Fetch.disable")
        self.held_requests.clear()

    def resize(self, width, height):
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def save_screenshot(self, name):
        if SCREENSHOT_DIR:
            screenshot = self.call("Page.captureScreenshot")
            Path(SCREENSHOT_DIR, f"{name}.png").write_bytes(base64.b64decode(screenshot["data"]))

    def check(self, name):
        """Checks that no pane scrolls horizontally, and that axe-core finds no serious violation. The phone has the dark
        theme.
        """
        if not self.evaluate("'axe' in window"):
            self.evaluate(Path(os.environ["PACSVAULT_TEST_AXE"]).read_text())
        for size, theme in [(PHONE, "dark"), (DESKTOP, "light")]:
            self.resize(*size)
            self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": theme}])
            self.save_screenshot(f"{name}-{size[0]}")
            for selector in ["html", "#list", "#study", "#dialog"]:
                assert (self.get(selector, "scrollWidth") or 0) <= (self.get(selector, "clientWidth") or 0), (name, selector)
            violations = self.evaluate(FIND_SERIOUS_VIOLATIONS)
            assert not violations, (name, theme, violations)
