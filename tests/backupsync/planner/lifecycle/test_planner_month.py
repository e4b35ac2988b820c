"""A month of mixed faults on a full cluster. `simulated_month.py` has the faults and the checks."""

import random

import pytest
from hypothesis import settings
from simulations.simulated_month import KINDS

CI_MONTHS = (
    ("Program", 0),
    pytest.param("Program", 1, marks=pytest.mark.extra_seed),
    ("Redistribute", 1),
    ("DDP", 0),
    pytest.param("DDP", 1, marks=pytest.mark.extra_seed),
)
"""The kind of job and the seed."""


@pytest.mark.hypothesis
@pytest.mark.parametrize(("kind", "seed"), CI_MONTHS)
def test_a_job_survives_a_month(kind, seed, request):
    if not settings().derandomize:  # `make explore`
        seed = random.Random(f"{request.config.getoption('--hypothesis-seed')} {seed}").randrange(2**32)
    month = KINDS[kind]().run(seed)
    assert {"WorkerReplaced", "WorkersRestarted"} & set(month.announced()), "the faults have hit the job"
