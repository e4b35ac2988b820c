"""The defaults that the pages on stragglers quote are correct."""

import re
from pathlib import Path

import pytest

from backupsync.spec import StragglerSpec

from .simulated_job import BLOCK_SECONDS, PricedJob, SimulatedJob

ROOT = Path(__file__).parents[4]
PAGE = (ROOT / "docs" / "reference" / "threshold-rule.md").read_text(encoding="utf-8")
BREAK_EVEN_PAGE = (ROOT / "docs" / "reference" / "break-even-rule.md").read_text(encoding="utf-8")
GUIDE = (ROOT / "docs" / "guide" / "how-it-works.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("page", [PAGE, BREAK_EVEN_PAGE], ids=["threshold", "break-even"])
def test_the_defaults_on_the_page_are_those_of_the_model(page):
    document = StragglerSpec().model_dump(by_alias=True, mode="json")
    quoted = re.findall(r"`(\w+(?:\.\w+)?)` \((\d+(?:\.\d+)?)( %| h)?", page)
    assert quoted
    for path, number, unit in quoted:
        outer, _, inner = path.partition(".")
        value = document[outer][inner] if inner else document[outer]
        scale = {" %": 0.01, " h": 3600}.get(unit, 1)
        assert value == pytest.approx(float(number) * scale), path


def minutes_until(reason, **settings):
    """Return the time from the first iteration to an event, for a pod that is slow from its start."""
    job = SimulatedJob(4, 1, **settings).slow(2)
    began = job.now
    while reason not in job.reasons() and job.window < 100:
        job.close()
    return round((job.now - began) / 60)


def test_the_time_on_the_page_is_what_a_job_with_the_defaults_takes():
    (minutes,) = map(int, re.findall(r"\*\*(\d+) minutes\*\*", PAGE))
    assert minutes_until("StragglerDetected") == minutes_until("StragglerRestarted") == minutes
    assert minutes_until("StragglerSurged", restartFirst=False) == minutes
    assert minutes_until("StragglerSurged") == 2 * minutes


def test_the_times_of_the_break_even_rule_are_those_of_the_page():
    rows = re.findall(r"\| ([\d.]+) \| (\d+) min \| (\d+) min \|", GUIDE)
    assert len(rows) == 3
    for factor, *minutes in rows:
        for backups, stated in enumerate(minutes):
            job = PricedJob(4, backups, minimumPeers=10, replacementSeconds=None).slow_first(
                1, factor=float(factor)
            )
            assert job.run_until_action() == pytest.approx(60 * int(stated), abs=30 + BLOCK_SECONDS)
