"""Each test leaves the best kernels in use, on one thread."""

import pytest

from coeld.engine.model import native


@pytest.fixture(autouse=True)
def usual_kernels():
    yield
    native.use(None)
    native.set_threads(1)
