"""Sets up tensor-parallel groups of real daemons, and reads what they report."""

import pytest

from coeld.store.store import Store
from lab.daemons import driver
from lab.daemons.group import GroupDevice
from lab.models import tiny_gguf
from lab.models.importing import import_file
from lab.waiting import until


def running(store: Store, folder, model: str, count: int, share: float, kind=GroupDevice):
    """Configure encrypted devices with room for that share of the model. `roles` starts them."""
    budgets_mb = [round(share * store.manifest(model).weights_bytes / 1e6)] * count
    return driver.configured(folder, budgets_mb, store, kind, model=model, key=driver.new_key())


def tiny_store(folder, dated: bool = False) -> Store:
    with pytest.MonkeyPatch.context() as patch:
        date = "{{ strftime_now('%z') }}" * dated
        patch.setattr(tiny_gguf, "CHAT_TEMPLATE", date + tiny_gguf.CHAT_TEMPLATE)
        shape = {"layers": 4, "hidden": 256, "heads": 8, "kv_heads": 4, "width": 3072}
        file = tiny_gguf.write_tiny_llama(folder / "tiny.gguf", context=4096, **shape)
    import_file(store := Store(folder / "store"), file, "tiny")
    return store


def taken(devices, name: str) -> list[str]:
    return [line for device in devices for line in device.take_lines(name)]


def wait_until_all_name(devices, culprit, words: str) -> None:
    def is_named(device) -> bool:
        verdict = device.status()["verdict"]
        return culprit.name in verdict["summary"] and words in verdict["summary"]

    until(lambda: all(map(is_named, devices)))
