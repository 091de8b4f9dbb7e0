"""Builds the baseline, and records its protocol unless the record exists."""

import sys

from tests.compatibility.record import FOLDER, record_from
from tests.harness.releases import BASELINE, source_of

if FOLDER.exists():
    sys.exit(
        f"{FOLDER} exists, and is never changed: members on that release will not change either. "
        "If a test fails, make the change compatible, as CONTRIBUTING.md describes."
    )
record_from(source_of(BASELINE), FOLDER)
print(f"Recorded {BASELINE} in {FOLDER}.")
