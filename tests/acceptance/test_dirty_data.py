"""Real jobs whose loss is None, whose examples are unreadable or too large, and the recipes for them."""

from statistics import fmean

import pytest
import yaml
from message_facts import mentions
from real_jobs.threaded_job import failed_with
from safetensors.torch import load_file

from backupsync.trace import LeftOut, Membership
from backupsync_worker.data.batches import Batches

from .test_programs_in_the_docs import blocks
from .test_shards import assert_replays

BATCH = 4
ORDER = [index for ticket in range(16) for index in Batches(range(64), BATCH, 0).indices(ticket)]


@pytest.fixture
def job(jobs, programs):
    job = jobs("dirty")
    programs(job.directory)
    return job


def write(job, program=(), aggregation=(), training=(), processes=1, **args):
    usual = {"iterations": None, "epochs": 1, "batchSize": BATCH, "optimizer": {"name": "SGD", "lr": 1}}
    return job.write(
        program={"entrypoint": "dirty_data:MyProgram", "args": args, **dict(program)},
        aggregation={"workers": 1, **dict(aggregation)},
        training=usual | dict(training),
        worker={"processes": processes},
        runPolicy={"backoffLimit": 0},
    )


def write_recipe(job, name, **settings):
    (recipe,) = (block for block in blocks("docs/advanced/data-problems.md", "python") if name in block)
    (job.directory / "recipe.py").write_text(f"from dirty_data import MyProgram\n{recipe}")
    return write(job, {"entrypoint": f"recipe:{name}"}, **settings)


def trained_sum(job):
    """Return the sum, over the updates, of the mean number of their examples."""
    return -load_file(job.home.checkpoints / "model.safetensors")["weight"].item()


def groups(numbers, size):
    return [numbers[start : start + size] for start in range(0, len(numbers), size)]


def remarks(job):
    return {remark["reason"]: remark["fact"] for remark in job.report["remarks"]}


@pytest.mark.parametrize(("length", "words"), [(64, "the first 10 mini-batches"), (8, "every mini-batch")])
def test_a_loss_without_its_return_fails_the_job(job, length, words):
    write(job, length=length, skipped=list(range(length)))
    assert job.run() == 1
    reason, message = failed_with(job)
    assert reason == "NothingTrained"
    assert mentions(message, words, "is a `return` missing")
    assert not (job.home.checkpoints / "model.safetensors").exists()


@pytest.mark.parametrize(
    "program", [{}, {"entrypoint": None, "script": "dirty_data.py"}], ids=["class", "script"]
)
def test_another_mini_batch_takes_the_place_of_a_skipped_one(job, program):
    write(job, program, {"workers": 2}, skipped=[ORDER[0], ORDER[21]])
    assert job.run() == 0, job.explain()
    assert [(update.accepted, update.examples) for update in job.updates()] == [
        (2, 8 * n) for n in range(1, 8)
    ]
    assert trained_sum(job) == pytest.approx(sum(ORDER[4:20] + ORDER[24:]) / 8)
    assert list(remarks(job)) == ["MiniBatchesSkipped"]
    assert_replays(job)


@pytest.mark.parametrize("weighted", [False, True])
@pytest.mark.parametrize(
    "split", [{"training": {"accumulate": 2}}, {"processes": 2}], ids=["accumulate", "processes"]
)
def test_a_skipped_micro_batch_has_no_weight(job, split, weighted):
    write(job, skipped=[ORDER[0], ORDER[7], ORDER[8], ORDER[10]], weighted=weighted, **split)
    assert job.run() == 0, job.explain()
    kept = [ORDER[2:4], ORDER[4:6], *groups(ORDER[12:], BATCH)]
    assert trained_sum(job) == pytest.approx(sum(map(fmean, kept)))
    assert (job.report["iterations"], job.report["examples"]) == (15, 56)


@pytest.mark.parametrize("processes", [1, 2])
def test_a_skipped_local_step_changes_nothing(job, processes):
    aggregation = {"localSteps": 2, "outerOptimizer": {"lr": 1}}
    skipped = [ORDER[0], ORDER[2], *ORDER[8:16], ORDER[22]]
    write(job, {}, aggregation, {"accumulate": 2 // processes}, processes, skipped=skipped)
    assert job.run() == 0, job.explain()
    kept = [ORDER[4:8], ORDER[16:20], ORDER[20:22], *groups(ORDER[24:], BATCH)]
    assert trained_sum(job) == pytest.approx(sum(map(fmean, kept)))
    assert (job.report["iterations"], job.report["examples"]) == (7, 50)


def test_a_survivor_replaces_a_skipped_mini_batch_too(job):
    write(
        job,
        {},
        {"workers": 2, "belowQuorum": {"policy": "Redistribute", "deadlineSeconds": 600}},
        skipped=ORDER[20:21],
    )
    manifest = yaml.safe_load(job.manifest.read_text())
    del manifest["spec"]["runPolicy"]
    job.manifest.write_text(yaml.safe_dump(manifest))
    rules = [{"kind": "Kill", "ranks": [1], "attempts": None}]
    (profile := job.directory / "kills.yaml").write_text(yaml.safe_dump({"rules": rules}))
    assert job.run(profile) == 0, job.explain()
    kept = ORDER[:20] + ORDER[24:]
    assert trained_sum(job) == pytest.approx(sum(map(fmean, groups(kept, 2 * BATCH))))


def test_two_percent_of_unreadable_examples_fail_a_job_until_it_allows_them_and_crash_no_worker(job):
    settings = {"aggregation": {"workers": 2, "backupWorkers": 1}, "length": 2048, "unreadable_every": 50}
    training = {"batchSize": 32, "optimizer": {"lr": 1e-9}}
    assert write(job, training=training, **settings).run() == 1
    reason, message = failed_with(job)
    assert reason == "TooMuchLeftOut"
    assert mentions(message, "maxLeftOut = 0.01", "OSError: image file is truncated", "resume")
    assert not (job.home.checkpoints / "model.safetensors").exists()

    write(job, training=training | {"maxLeftOut": 0.021}, **settings)
    assert job.run(resume=True) == 0, job.explain()
    assert {line.event for line in job.lines(Membership)} == {"joined"}
    assert job.report["examples"] == 2048 - 41
    assert job.report["coverage"] == pytest.approx(1 - 41 / 2048)
    assert mentions(remarks(job)["ExamplesLeftOut"], "41 unreadable examples", "the first were dataset[")
    errors = {line.error for line in job.lines(LeftOut)}
    assert errors == {
        f"dataset[{index}] raised OSError: image file is truncated" for index in range(7, 2048, 50)
    }


@pytest.mark.parametrize(
    "settings",
    [{}, {"training": {"accumulate": 2}}, {"processes": 2}, {"training": {"loader": {"workers": 1}}}],
    ids=["plain", "accumulate", "processes", "loader"],
)
def test_an_unreadable_example_costs_only_itself_also_in_a_replay(job, settings):
    training = {"maxLeftOut": 0.2, **settings.get("training", {})}
    write(job, **settings | {"training": training}, unreadable_every=9)
    assert job.run() == 0, job.explain()
    readable = ([number for number in group if number % 9 != 7] for group in groups(ORDER, BATCH))
    assert trained_sum(job) == pytest.approx(sum(map(fmean, readable)))
    assert_replays(job)


def test_a_dataset_that_fails_everywhere_fails_the_job(job):
    write(job, unreadable_every=1)
    assert job.run() == 1
    _, message = failed_with(job)
    assert f"OSError: image file is truncated\nthe error was raised by dataset[{ORDER[0]}]" in message


def test_running_out_of_memory_is_called_that_with_the_shapes(job):
    write(job, too_large=ORDER[8:9])
    assert job.run() == 1
    assert mentions(failed_with(job)[1], "out of memory in a batch with the shapes [4, 1], [4]", "batchSize")
    events = job.home.events_file.read_text()
    assert "ran out of memory" in events
    assert "SIGKILL" not in events


def test_the_recipe_skips_a_mini_batch_that_is_too_large(job):
    write_recipe(job, "SkipsLargeBatches", too_large=ORDER[8:9])
    assert job.run() == 0, job.explain()
    assert trained_sum(job) == pytest.approx(sum(ORDER[:8] + ORDER[12:]) / BATCH)


DOWNLOADING = """
import time

def retrieve(url, path, retrieve=urllib.request.urlretrieve):
    with open(Path(__file__).with_name("downloads"), "a") as log:
        log.write("download\\n")
    Path(path).write_text("incomplete")
    time.sleep(0.5)  # the other workers arrive meanwhile
    retrieve(url, path)

urllib.request.urlretrieve = retrieve

class Downloads(MyProgram):
    def dataset(self):
        here = Path(__file__).parent
        assert download_once((here / "source").as_uri(), here / "data" / "file").read_text() == "complete"
        return super().dataset()
"""


def test_the_recipe_downloads_once_for_all_workers(job):
    write_recipe(job, "download_once")
    (job.directory / "source").write_text("complete")
    with (job.directory / "recipe.py").open("a") as recipe:
        recipe.write(DOWNLOADING)
    write(job, {"entrypoint": "recipe:Downloads"}, {"workers": 3})
    assert job.run() == 0, job.explain()
    assert (job.directory / "downloads").read_text() == "download\n"
