"""The reference pages are generated."""

import re
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def test_every_reference_page_names_its_generator():
    """Only the listed pages are written by hand. `make docs` overwrites the others."""
    banner = re.compile(r"^<!-- .*made by `.+; do not edit\. -->$", re.IGNORECASE | re.MULTILINE)
    pages = (DOCS / "reference").glob("*.md")
    written = [page.name for page in pages if not banner.search(page.read_text(encoding="utf-8"))]
    assert sorted(written) == [
        "break-even-rule.md",
        "ddp.md",
        "defaults.md",
        "diagnosis.md",
        "failures.md",
        "gradient-aggregation.md",
        "limits.md",
        "patches.md",
        "prometheus.md",
        "random-numbers.md",
        "threshold-rule.md",
    ]
