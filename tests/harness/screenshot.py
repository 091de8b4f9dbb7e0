"""Takes the README's picture: the web page while Granite answers on three daemons."""

import sys
import tempfile
from pathlib import Path

from lab.daemons import driver
from tests.harness.page import (
    FOUND,
    ask,
    chromium,
    fill,
    new_page,
    wait_for,
)

NAMES = "attic", "garage", "shed"
QUESTION = "Why is the sky blue? Answer with three short points."
THIRD_POINT = "document.querySelector('.busy li:nth-child(3)')?.textContent.length > 30"
ANSWER_S = 120.0


def main() -> None:
    if not FOUND:
        sys.exit("Chromium is not installed: apt install chromium")
    driver.install(driver.GRANITE)
    with tempfile.TemporaryDirectory() as folder:
        devices = driver.divided_swarm(Path(folder), len(NAMES), threads=1)
        (port,) = driver.free_ports(1)
        for device, name in zip(devices, NAMES, strict=True):
            device.set(device={"name": name})
        devices[0].set(api={"tcp_port": port})
        try:
            for device in devices:
                device.start()
            driver.drain(devices)
            with chromium() as browser, new_page(browser) as page:
                page.set_viewport_size({"width": 1280, "height": 800})
                page.goto(f"http://127.0.0.1:{port}/")
                wait_for(page, "document.getElementById('model').value")
                fill(page, "temperature", "0")
                ask(page, QUESTION)
                wait_for(page, THIRD_POINT, ANSWER_S)
                page.screenshot(path=driver.ROOT / "docs/page.png")
        finally:
            driver.stop(devices)


if __name__ == "__main__":
    main()
