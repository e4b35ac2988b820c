"""Scripts that combine ordinary habits at random train what they train alone, with faults.

Each job has two workers with half the batch size, of which one is slow and one is killed. With a backup
worker, timing decides which mini-batches a step gets, so all examples of a dataset are then the same.
"""

import random
import shutil
from pathlib import Path

import pytest
import torch
import yaml

from backupsync.trace import Gradient

pytestmark = [pytest.mark.integration, pytest.mark.frameworks]

HABITS = (
    *("accelerate", "accumulate", "subclass", "sampler", "second_dataset", "early_stop", "short_epoch"),
    *("attribute", "curriculum", "broadcast", "patience", "wipes_output", "peek", "random_offset"),
)
SKIPS = ("continue", "out_of_memory", "not_finite")
SEEDS = range(40)
STRAGGLER = {"stepSeconds": 0.005, "rules": [{"kind": "Persistent", "ranks": [0], "factor": 5}]}


@pytest.mark.parametrize("seed", SEEDS)
def test_a_job_gives_the_weights_and_files_of_plain_python(seed, scripts):
    chance, backups, job = random.Random(seed), seed % 2, scripts.job
    habits = {habit for habit in HABITS if chance.random() < 0.5}
    if "accelerate" in habits:
        pytest.importorskip("accelerate")
    if backups:
        habits.add("same_examples")
    elif not habits & {"accumulate", "sampler"}:
        habits.add(chance.choice(SKIPS))
    shutil.copy(Path(__file__).with_name("habits.py"), job.directory)
    lines = f"""
        sys.path.insert(0, os.path.dirname(__file__))
        import habits
        habits.main({sorted(habits)}, killed_in={(chance.randrange(2), chance.randrange(1, 3))})
    """
    expected = scripts.alone(lines)
    profile = job.directory / "profile.yaml"
    profile.write_text(yaml.safe_dump(STRAGGLER))
    (job.directory / "result.pt").unlink()
    job.write_with_chief("train.py", aggregation={"workers": 2, "backupWorkers": backups})
    assert job.run(profile) == 0, f"{habits}: {job.explain()}"
    found = scripts.result
    assert found.pop("files") == expected.pop("files"), habits
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=1e-4, msg=lambda text: f"{habits}: {text}")
    assert any(line.attempt > 1 and line.outcome == "accepted" for line in job.lines(Gradient))
    warnings = {"MiniBatchesSkipped"} if habits & {*SKIPS} else set()
    assert scripts.warnings - {"SameMiniBatches"} == warnings, habits
