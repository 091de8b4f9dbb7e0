"""The page's key dialog, swarm panel and catalogue recover from errors, and keep the focus."""

import json
from collections.abc import Iterator

import pytest

from lab.daemons.driver import free_ports
from tests.fakes.agents import Device
from tests.harness.fake_device import coeld, serving_device
from tests.harness.page import PHONE, Browser, Page, new_page, wait_for

pytestmark = pytest.mark.swarm
(PORT,) = free_ports(1)
URL = f"http://127.0.0.1:{PORT}/"
FITS = "document.querySelector('#installed .fit')?.textContent.startsWith('Fits')"


@pytest.fixture(scope="module", autouse=True)
def device(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Device]:
    with serving_device(tmp_path_factory.mktemp("controls"), api={"tcp_port": PORT}) as one:
        yield one


@pytest.mark.slow
def test_a_key_with_a_curly_quote_is_refused_and_replaced(device: Device, browser: Browser) -> None:
    key = device.request("POST", "/keys", {"add": "page"})[1]["key"]
    refused = "document.querySelector('#key-dialog[open]')?.innerText.includes('key is not known')"
    with new_page(browser, extra_http_headers={"X-Forwarded-For": "192.0.2.1"}) as page:
        page.goto(URL)
        page.fill("#key", f"{key}”")
        page.keyboard.press("Enter")
        wait_for(page, refused)
        page.reload()
        wait_for(page, refused)
        page.goto(f"{URL}#key={key}")
        wait_for(page, "model.value === 'tiny' && !document.querySelector('dialog[open]')")


def test_the_panel_gives_way_on_a_low_screen(browser: Browser) -> None:
    with new_page(browser, **PHONE) as page:
        page.goto(URL)
        page.click("#show-swarm")
        for width, height, is_shown in (390, 400, False), (667, 331, False), (390, 844, True):
            page.set_viewport_size({"width": width, "height": height})
            assert page.is_visible("#swarm") == is_shown


@pytest.mark.slow
def test_a_devices_row_keeps_the_focus_while_its_figures_change(device: Device, page: Page) -> None:
    status = device.status()
    page.route("**/status*", lambda route: route.fulfill(json=status))
    page.goto(URL)
    page.focus("#devices summary")
    page.keyboard.press("Enter")
    status["node"]["members"][0]["celsius"] = 61
    status["sensors"]["heat"] = None
    wait_for(page, "devices.textContent.includes('61 °C')")
    assert page.evaluate("document.activeElement.matches('#devices details:not([open]) summary')")


@pytest.mark.slow
def test_a_declined_download_keeps_the_focus(page: Page) -> None:
    page.goto(URL)
    page.click("#show-catalogue")
    page.evaluate("confirm = () => { window.asked = true }")
    page.focus("[aria-label='Install gpt-oss-120b']")
    page.keyboard.press("Enter")
    wait_for(page, "window.asked")
    assert page.evaluate("document.activeElement.ariaLabel") == "Install gpt-oss-120b"


@pytest.mark.slow
def test_the_page_and_the_command_say_that_encoders_fit_beyond_the_budget(
    device: Device, page: Page
) -> None:
    """The device's budget for weights is 1 MB."""
    store = str(device.settings["device"]["store_dir"])
    listed = json.loads(coeld(device, "model", "list", "--json", "--store", store).stdout)
    encoders = {row["name"]: row["device"] for row in listed["available"] if "kind" in row}
    assert len(encoders) >= 3
    page.goto(URL)
    page.click("#show-catalogue")
    wait_for(page, FITS)
    for name, fit in encoders.items():
        assert (fit["fits"], page.text_content(f"[data-model='{name}'] .fit")) == (True, "Fits")


@pytest.mark.slow
def test_the_catalogue_recovers_from_an_outage(page: Page) -> None:
    page.goto(URL)
    page.context.set_offline(True)
    page.click("#show-catalogue")
    wait_for(page, "document.getElementById('catalogue-error').innerText.includes('keeps trying')")
    page.context.set_offline(False)
    wait_for(page, f"{FITS} && document.getElementById('catalogue-error').hidden")
