"""Opens a model in the process of a test."""

from pathlib import Path

from coeld.engine.model.offload.offloader import UNLIMITED
from coeld.engine.serving.open_model import OpenModel
from coeld.importing.importer import Precision
from coeld.store.store import Store
from lab.models.importing import import_file


def manifest_of(store):
    return store.manifest(*store.names())


def budget(manifest, share, lots=None):
    """With room for that share of the experts."""
    demand = manifest.demand()
    each = demand.carried_bytes + share * demand.expert_bytes
    return int(demand.trunk_bytes + len(lots or demand.lots()) * each)


def opened(store, share=None) -> OpenModel:
    model = OpenModel(manifest := manifest_of(store), store)
    model.hold_everything(budget_bytes=UNLIMITED if share is None else budget(manifest, share))
    return model


def imported(root: Path, source: Path, precision: Precision) -> OpenModel:
    import_file(store := Store(root / "store"), source, "tiny", precision=precision)
    return opened(store)


def on_backend(manifest, store, backend="onnxruntime", **holding) -> OpenModel:
    model = OpenModel(manifest, store)
    model.use_backend(backend)
    model.hold_everything(**holding)
    return model
