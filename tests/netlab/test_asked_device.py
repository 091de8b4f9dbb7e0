"""Three daemons serve Granite, and the one that was asked loses link and power in mid-answer.

With -s, the page's tests print how long the answer paused.
"""

import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import islice

import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.household import PATIENCE_S, HomeDevice, unite
from lab.network import CABLE, Lab, Network, missing
from tests.conftest import GRANITE
from tests.harness.page import (
    ANSWERED,
    FOUND,
    ask,
    chromium,
    fill,
    last_message,
    manual_example,
    new_page,
    wait_for,
)

pytestmark = [pytest.mark.swarm, pytest.mark.model, pytest.mark.slow]
PORT, BUDGET_MB = 8000, 1100
"""No device can hold the model alone, and any two can."""
QUESTION = "Why is the sky blue? Answer with two short points."
MESSAGES = [{"role": "user", "content": QUESTION}]
SHOWN_CHARS = "(document.querySelector('.reply')?.message.content.length ?? 0)"


class Swarm:
    def __init__(self, lab: Lab, devices: list[HomeDevice]) -> None:
        self.lab, self.devices = lab, devices
        self.hosts = {one.name: f"192.168.1.2{one.number}" for one in devices}
        network = Network(lab, CABLE)
        network.attach("laptop", "eth0", "192.168.1.50/24")
        self.cables = {
            name: network.attach(name, "eth0", f"{host}/24") for name, host in self.hosts.items()
        }
        for device in devices:
            device.move_in(lab, BUDGET_MB)
            device.set(api={"tcp_port": PORT, "listen": ["0.0.0.0"]})
        unite(devices)
        self.key = re.findall(r"coeld-[\w-]{40,}", devices[0].coeld("key", "add", "laptop"))[0]
        driver.drain(devices)
        with lab.inside("laptop"):
            self.expected = "".join(self.answer())

    def answer(self) -> Iterator[str]:
        urls = [f"http://{host}:{PORT}/" for host in self.hosts.values()]
        return filter(None, manual_example()(urls, self.key, GRANITE, MESSAGES, temperature=0))

    def name_holder(self) -> HomeDevice:
        status = self.devices[0].wait(lambda status: status["shared_name"]["holder"])
        return next(one for one in self.devices if one.name == status["shared_name"]["holder"])

    def unplug(self, device: HomeDevice) -> float:
        """No packet tells anybody. Returns the time."""
        at_s = time.monotonic()
        self.cables[device.name].pull(silently=True)
        device.kill()
        return at_s

    def restore(self) -> None:
        for device in self.devices:
            if not device.up:
                self.cables[device.name].plug()
                device.start()
        driver.drain(self.devices)


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory, granite_store: Store) -> Iterator[Swarm]:
    if reason := missing("ip"):
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("asked")
    devices = [HomeDevice(number, folder / f"d{number}", model=GRANITE) for number in (1, 2, 3)]
    with Lab([*(one.name for one in devices), "laptop"]) as lab:
        lab.prioritize()  # the daemons have default deadlines, and share the host with a browser
        yield Swarm(lab, devices)


@pytest.mark.skipif(FOUND is None, reason="chromium is not installed")
@pytest.mark.parametrize("by_name", [True, False], ids=["name", "address"])
def test_the_page_finishes_the_same_answer(swarm: Swarm, by_name: bool) -> None:
    """The browser never learns the name's new holder, as with a stale DNS cache."""
    swarm.restore()
    asked = swarm.name_holder()
    host = swarm.hosts[asked.name]
    with ExitStack() as stack:
        with swarm.lab.inside("laptop"):
            page = new_page(stack.enter_context(chromium(f"MAP coeld.local {host}")))
        page.goto(f"http://{'coeld.local' if by_name else host}:{PORT}/#key={swarm.key}")
        wait_for(page, f"document.getElementById('model').value === '{GRANITE}'")
        fill(page, "temperature", "0")
        ask(page, QUESTION)
        wait_for(page, f"{SHOWN_CHARS} > 100")
        unplugged_s = swarm.unplug(asked)
        wait_for(page, "document.querySelector('.stale, #devices :is(.is-silent, .is-away)')")
        noticed_s, shown = time.monotonic() - unplugged_s, page.evaluate(SHOWN_CHARS)
        wait_for(page, f"{SHOWN_CHARS} > {shown}")
        pause_s = time.monotonic() - unplugged_s
        print(f"noticed after {noticed_s:.1f} s, continued after {pause_s:.1f} s")
        wait_for(page, ANSWERED, PATIENCE_S)
        assert last_message(page)["content"] == swarm.expected
        assert page.text_content(".notice").startswith(f"{asked.name} stopped answering, so ")
        wait_for(
            page, "document.querySelector('.reply li') && !document.querySelector('.unparsed')"
        )


def test_the_manuals_program_finishes_the_same_answer(swarm: Swarm) -> None:
    swarm.restore()
    pieces = swarm.answer()
    with swarm.lab.inside("laptop"):
        text = "".join(islice(pieces, 20))
    swarm.unplug(swarm.devices[0])
    with swarm.lab.inside("laptop"):
        assert text + "".join(pieces) == swarm.expected
