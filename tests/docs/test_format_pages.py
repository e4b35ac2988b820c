"""The reference pages are made from the models; a committed page that differs is out of date."""

from pathlib import Path

import pytest

from reference_pages import formats as reference

PAGES = Path(__file__).parents[2] / "docs" / "reference"


@pytest.mark.parametrize("name", reference.pages())
def test_the_committed_page_is_up_to_date(name):
    committed = (PAGES / name).read_text(encoding="utf-8")
    assert committed == reference.pages()[name], "run `python -m reference_pages.formats`"


@pytest.mark.parametrize("name", ["manifest.md", "profile.md"])
def test_every_field_is_described(name):
    rows = [line for line in reference.pages()[name].splitlines() if line.startswith("| `")]
    assert rows
    assert not [row for row in rows if row.replace("\\|", "").split("|")[4].strip() == ""]
