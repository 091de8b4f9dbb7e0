"""Drives a headless Chromium through the DevTools protocol on a pair of pipes."""

import base64
import itertools
import json
import os
import select
import shutil
import subprocess
import time
from pathlib import Path
from typing import Any

FOUND = (
    shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
)
WAIT_S = 60.0
STRANGE_NAME = "device.test"
"""The browser resolves this name to this machine."""
RESOLVER_RULES = (
    f"MAP {STRANGE_NAME} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"
)
"""No other name resolves, so the browser contacts no host but this one."""


class Browser:
    """Runs a browser with one page until the `with` block ends."""

    def __init__(self, profile: Path, resolver_rules: str = RESOLVER_RULES) -> None:
        assert FOUND
        theirs_in, ours_out = os.pipe()
        ours_in, theirs_out = os.pipe()
        argv = [
            FOUND, "--headless=new", "--remote-debugging-pipe", "--no-sandbox", "--disable-gpu",
            "--disable-background-networking", "--disable-component-update", "--no-first-run",
            f"--host-resolver-rules={resolver_rules}", "--no-proxy-server",
            f"--user-data-dir={profile}", "about:blank",
        ]  # fmt: skip

        def move_pipes() -> None:
            """Moves the pipes to the file descriptors that Chromium expects."""
            os.dup2(theirs_in, 3)
            os.dup2(theirs_out, 4)

        nowhere = subprocess.DEVNULL
        self.process = subprocess.Popen(
            argv,
            pass_fds=(3, 4),
            preexec_fn=move_pipes,
            stdin=nowhere,
            stdout=nowhere,
            stderr=nowhere,
        )
        os.close(theirs_in)
        os.close(theirs_out)
        self._out, self._in = os.fdopen(ours_out, "wb"), os.fdopen(ours_in, "rb")
        self._numbers = itertools.count(1)
        self._unread = b""
        self._session: str | None = None
        self.complaints: list[str] = []
        """Collects the page's exceptions and errors, such as violations of its security policy."""
        target = self.command("Target.createTarget", url="about:blank")["targetId"]
        attached = self.command("Target.attachToTarget", targetId=target, flatten=True)
        self._session = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.command(f"{domain}.enable")

    def command(self, method: str, **params: Any) -> Any:
        """Sends one DevTools command and returns its result."""
        number = self._send(method, **params)
        while (message := self._read()).get("id") != number:
            event = message.get("params", {})
            if "exceptionDetails" in event or event.get("entry", {}).get("level") == "error":
                self.complaints.append(str(event))
            if event.get("type") == "beforeunload":  # the page warns while its device is silent
                self._send("Page.handleJavaScriptDialog", accept=True)
        assert "error" not in message, message["error"]
        return message["result"]

    def _send(self, method: str, **params: Any) -> int:
        request = {"id": (number := next(self._numbers)), "method": method, "params": params}
        if self._session:
            request["sessionId"] = self._session
        self._out.write(json.dumps(request).encode() + b"\0")
        self._out.flush()
        return number

    def _read(self) -> Any:
        while b"\0" not in self._unread:
            poller = select.poll()
            poller.register(self._in, select.POLLIN)
            assert poller.poll(5 * WAIT_S * 1000), "the browser does not answer"
            data = os.read(self._in.fileno(), 1 << 16)
            assert data, "the browser has gone"
            self._unread += data
        message, _, self._unread = self._unread.partition(b"\0")
        return json.loads(message)

    def open(self, url: str) -> None:
        self.command("Page.navigate", url=url)
        self.until("document.readyState === 'complete'")

    def run(self, script: str) -> Any:
        """Returns the value of an expression in the page."""
        found = self.command(
            "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in found, found["exceptionDetails"]
        return found["result"].get("value")

    def until(self, script: str, within_s: float = WAIT_S) -> None:
        """Wait for an expression to become true."""
        deadline = time.monotonic() + within_s
        while not self.run(f"Boolean({script})"):
            assert time.monotonic() < deadline, (script, self.run("document.body.innerText"))
            time.sleep(0.05)

    def key(self, name: str, text: str = "") -> None:
        """Press a key."""
        code = {"Enter": 13, "Escape": 27, "Tab": 9}.get(name, 0)
        for kind in ("keyDown", "keyUp"):
            typed = {"text": text} if text and kind == "keyDown" else {}
            self.command(
                "Input.dispatchKeyEvent", type=kind, key=name, windowsVirtualKeyCode=code, **typed
            )

    def type(self, text: str) -> None:
        self.command("Input.insertText", text=text)

    def emulate_screen(self, width: int, height: int, dark: bool = False) -> None:
        """Emulates a screen of this size; below 600 pixels wide it is a phone's."""
        phone = width < 600
        scale = 2 if phone else 1
        self.command(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=scale, mobile=phone,
        )  # fmt: skip
        self.command("Emulation.setTouchEmulationEnabled", enabled=phone)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.command("Emulation.setEmulatedMedia", features=[scheme])

    def picture(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self.command("Page.captureScreenshot")["data"]))

    def __enter__(self) -> "Browser":
        return self

    def __exit__(self, *_: object) -> None:
        self.process.terminate()
        self.process.wait(20)
        self._out.close()
        self._in.close()
