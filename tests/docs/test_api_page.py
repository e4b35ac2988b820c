"""The API page is made from the CRD; a committed page that differs is out of date."""

import runpy
from pathlib import Path

import yaml


def test_the_committed_page_is_up_to_date():
    generator = runpy.run_path(str(Path(__file__).parents[2] / "charts" / "api_page.py"))
    crd = yaml.safe_load(generator["CRD"].read_text())
    assert generator["PAGE"].read_text() == generator["page"](crd), "run `make docs`"
