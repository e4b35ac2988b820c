"""A job accepts the options that `backupsync plan` prints for it."""

import shlex
from itertools import pairwise
from pathlib import Path

import pytest
from feature_jobs import is_valid, valid_documents
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from hypothesis_examples import examples
from msgspec import structs
from typer.testing import CliRunner

from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.report.advisor_inputs import read_trace_stats
from backupsync.spec import BackupSyncJob, Mode
from backupsync.spec.overrides import Overrides
from backupsync.spec.short_forms import with_shards
from backupsync.trace import Gradient, read_trace
from backupsync_client.cli.app import app
from backupsync_client.cli.commands.plan_advice import Network, Plan, advise_job
from backupsync_client.cli.commands.plan_settings import set_options

from .plan_runs import call, exchanges_of, pasted, run_with_slowdowns, traffic_of

LOCAL_STEPS = {"localSteps": 16, "localState": "Reset", "outerOptimizer": {"lr": 1}}


RESTRICTED_JOBS = {
    "minBatchSize": {"minBatchSize": 2, "aggregation": {"adaptiveWait": True, "overlapForward": True}},
    "Sync": {"aggregation": {"mode": "Sync", "workers": 3, "backupWorkers": 0}},
    "choose": {"aggregation": {"choose": "Adapt"}, "scaling": "Adaptive"},
    "belowQuorum": {"aggregation": {"workers": 3, "backupWorkers": 0, "belowQuorum": {"minimum": 3}}},
    "Redistribute": {"aggregation": {"belowQuorum": {"policy": "Redistribute"}}},
    "BreakEven": {"sections": {"stragglers": {"mode": "Enforce"}}},
    "Threshold": {"sections": {"stragglers": {"mode": "Enforce", "rule": "Threshold", "minimumPeers": 2}}},
    "localSteps": {"aggregation": LOCAL_STEPS, "scaling": "None", "emaDecay": 0.99999999},
    "mirrors": {"aggregation": {"shards": 2, "mirrorShards": True}},
    "float64": {"aggregation": {"wire": {"dtype": "float64"}}},
    "processes": {"sections": {"worker": {"processes": 2}}, "accumulate": 2},
    "small rate": {"optimizer": {"name": "AdamW", "lr": 1e-7}},
    "program's optimizer": {"optimizer": None},
}
"""Jobs with fields that exclude other fields or values."""


@pytest.mark.parametrize("job", RESTRICTED_JOBS)
def test_a_run_accepts_the_options_of_every_plan(trace, tmp_path, job):
    def accepted(line):
        line = exchanges_of(0.001)(line)
        return structs.replace(line, outcome="accepted", reason=None) if isinstance(line, Gradient) else line

    run = trace(accepted, updates=40, traffic=traffic_of(100), **RESTRICTED_JOBS[job])
    for network in (["--exchange", 0.5], ["--link", 0.1, "--machines", 8], ["--link", 400, "--machines", 2]):
        options = shlex.split(call("--trace", run, *network).stdout.splitlines()[-1])
        assert options[0] == "--set"
        result = CliRunner().invoke(app, ["run", "--dry-run", str(tmp_path / "job.yaml"), *options])
        assert result.exit_code == 0, result.output


@pytest.mark.parametrize(
    ("job", "value"),
    [
        ({}, True),
        ({"aggregation": {"adaptiveWait": False}}, False),
    ],
)
def test_adaptive_wait_is_recommended_unless_the_job_declines_it(trace, job, value):
    with_a_slow_rank = call("--trace", trace(**job)).stdout
    assert ("--set aggregation.adaptiveWait=true" in with_a_slow_rank) == bool(value)


def test_a_programs_rates_follow_the_workers_through_adaptive_scaling(trace, tmp_path):
    run = trace(exchanges_of(0.001), traffic=traffic_of(100), optimizer=None)
    result = call("--trace", run, "--link", 0.1, "--machines", 8)
    spec = pasted(result, tmp_path / "job.yaml").spec
    assert "learning rate" not in result.stdout
    assert (spec.training.optimizer, spec.training.scaling, spec.reference_workers) == (None, "Adaptive", 2)
    assert spec.aggregation.steps == 1


def test_local_steps_are_recommended_in_place_of_the_policy_redistribute(trace, tmp_path):
    aggregation = {"belowQuorum": {"policy": "Redistribute"}}
    run = trace(exchanges_of(0.001), traffic=traffic_of(100), aggregation=aggregation)
    planned = pasted(call("--trace", run, "--link", 0.1, "--machines", 8), tmp_path / "job.yaml")
    assert planned.spec.aggregation.steps > 1
    assert not planned.spec.aggregation.redistributes


def test_local_steps_need_no_option_that_turns_a_default_off(trace):
    header, *lines = read_trace(Path(trace(exchanges_of(0.001), traffic=traffic_of(100))))
    job = expected_job(BackupSyncJob.model_validate(header.manifest))
    assert job.spec.aggregation.overlap_forward and job.spec.aggregation.redistributes
    run = read_trace_stats([header, *lines], "the run", job)
    options = set_options(Plan(advise_job(run, Network(8, gigabits=0.1), noise_scale=4.0), run))
    assert "aggregation.localSteps=" in options
    assert "=null" not in options


def test_auto_shards_are_replaced_only_by_a_better_number(trace, tmp_path):
    def planned(*network):
        return pasted(call("--trace", run, *network), tmp_path / "job.yaml").spec

    run = trace(exchanges_of(0.001), traffic=traffic_of(25, one_host=True), aggregation={"shards": "Auto"})
    assert planned("--link", 1, "--machines", 8).aggregation.shards == "Auto"
    on_fast_links = planned("--link", 400, "--machines", 64)
    assert 1 < on_fast_links.aggregation.shards < 64
    assert on_fast_links.has_mirrors


def test_auto_shards_that_ran_on_one_host_are_turned_off(trace):
    path = trace(exchanges_of(0.001), traffic=traffic_of(25, one_host=True))
    header, *lines = read_trace(Path(path))
    job = with_shards(BackupSyncJob.model_validate(header.manifest), 4)
    run = read_trace_stats([header, *lines], "the run", job)
    assert "--set aggregation.shards=1" in set_options(
        Plan(advise_job(run, Network(4), noise_scale=4.0), run)
    )


@pytest.fixture(scope="module")
def measured_runs(tmp_path_factory):
    """The traces of a run with one very slow machine, and of a run in which half are twice as slow."""
    return [
        list(read_trace(run_with_slowdowns(tmp_path_factory.mktemp("run"), slowdowns, backups=1)))
        for slowdowns in ([1, 1, 1, 10], [1, 2, 1, 2])
    ]


NETWORKS = [Network(4), Network(8, gigabits=10), Network(8, gigabits=0.1), Network(2, gigabits=400)]


@settings(max_examples=examples(30), deadline=None)
@given(document=valid_documents(), network=st.sampled_from(NETWORKS), run_index=st.integers(0, 1))
def test_a_job_with_any_features_accepts_the_options_of_its_plan(measured_runs, document, network, run_index):
    job = BackupSyncJob.model_validate(document)
    assume(not job.spec.is_ddp and job.spec.aggregation.mode is not Mode.ASYNC)
    header, *lines = measured_runs[run_index]
    run = read_trace_stats([header, traffic_of(25), *lines], "the run", job)
    advice = advise_job(run, network, noise_scale=4.0)
    arguments = shlex.split(set_options(Plan(advice, run)))
    assignments = [value for option, value in pairwise(arguments) if option == "--set"]
    assert assignments or network.machines == 4, "a plan for other machines changes at least their number"
    assert is_valid(Overrides.parse(assignments, None).applied(document)), arguments
