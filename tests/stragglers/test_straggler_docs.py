"""The defaults that the page on stragglers quotes are correct."""

import re
from pathlib import Path

import pytest

from backupsync.spec import StragglerSpec

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "concepts" / "straggler-detection.md").read_text(encoding="utf-8")


def test_the_defaults_on_the_page_are_those_of_the_model():
    document = StragglerSpec().model_dump(by_alias=True, mode="json")
    quoted = re.findall(r"`(\w+(?:\.\w+)?)` \((\d+(?:\.\d+)?)( %| h)?", PAGE)
    assert quoted
    for path, number, unit in quoted:
        outer, _, inner = path.partition(".")
        value = document[outer][inner] if inner else document[outer]
        scale = {" %": 0.01, " h": 3600}.get(unit, 1)
        assert value == pytest.approx(float(number) * scale), path
