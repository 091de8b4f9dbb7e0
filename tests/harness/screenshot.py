"""Takes the README's picture: the web page while Granite answers on three daemons."""

import sys
import tempfile
from pathlib import Path

from lab.daemons import driver
from tests.harness import page
from tests.harness.browser import FOUND, Browser

NAMES = "attic", "garage", "shed"
QUESTION = "Why is the sky blue? Answer with three short points."
THIRD_POINT = "document.querySelector('.busy li:nth-child(3)')?.textContent.length > 30"
ANSWER_S = 120.0


def main() -> None:
    if not FOUND:
        sys.exit("Chromium is not installed: apt install chromium")
    driver.install(driver.GRANITE)
    with tempfile.TemporaryDirectory() as folder:
        devices = driver.granite_swarm(Path(folder), len(NAMES), threads=1)
        (port,) = driver.free_ports(1)
        for device, name in zip(devices, NAMES, strict=True):
            device.set(device={"name": name})
        devices[0].set(api={"tcp_port": port})
        try:
            for device in devices:
                device.start()
            driver.drain(devices)
            with Browser(Path(folder, "browser")) as browser:
                browser.emulate_screen(1280, 800)
                browser.open(f"http://127.0.0.1:{port}/")
                browser.until("document.getElementById('model').value")
                page.fill(browser, "temperature", "0")
                page.ask(browser, QUESTION)
                browser.until(THIRD_POINT, ANSWER_S)
                browser.picture(driver.ROOT / "docs/page.png")
        finally:
            driver.stop(devices)


if __name__ == "__main__":
    main()
