"""The manifest of the page on spot machines loses workers in a local run, and the commands say so."""

import yaml
from message_facts import mentions

from backupsync.trace import Iteration
from backupsync_client.cli.commands.init import Template, init
from backupsync_client.explain import explain
from backupsync_client.local.progress.details import read_details
from tests.docs.test_spot_recipe import MANIFEST

from .test_redistribute import ITERATIONS, kills, write


def test_the_manifest_trains_every_example_although_it_loses_half_its_workers(jobs, tmp_path):
    job = jobs("spot")
    init(tmp_path / "template", Template.PROGRAM)
    (tmp_path / "template" / "train.py").rename(job.directory / "train.py")
    document = yaml.safe_load(MANIFEST)
    document["spec"]["aggregation"]["workers"] = 4
    document["spec"]["training"]["iterations"] = 10
    job.manifest.write_text(yaml.safe_dump(document))
    assert job.run(kills(job, {2: 3, 3: 3})) == 0, job.explain()
    assert [line.examples for line in job.lines(Iteration)] == [4 * 32 * done for done in range(1, 11)]
    assert job.report["redistribution"]["iterations"] >= 1


def test_explain_says_what_the_missing_workers_cost(jobs):
    job = jobs("spot")
    write(job).start(kills(job, {3: 2}))
    job.wait((job.directory / "waiting").exists)
    job.wait(lambda: any(condition.reason == "Redistributed" for condition in job.status.conditions))
    how, why, *_ = explain(read_details(job.home, [], "--local"), everything=False)
    assert mentions(how, "is training", "workers are missing")
    assert mentions(why, "1 of 4", "2 times")
    (job.directory / "continue").touch()
    assert job.finish() == 0, job.explain()
    assert job.report["redistribution"]["iterations"] == ITERATIONS - 2
