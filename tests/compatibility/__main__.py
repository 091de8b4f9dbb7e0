"""Builds the baseline, and replaces the record of its protocol."""

import shutil

from tests.compatibility.record import FOLDER, record_from
from tests.harness.releases import BASELINE, source_of

source = source_of(BASELINE)
shutil.rmtree(FOLDER, ignore_errors=True)
record_from(source, FOLDER)
print(f"Recorded {BASELINE} in {FOLDER}.")
