"""No view shows the last figures of an aggregator that has stopped responding as current ones."""

import io

import pytest
from message_facts import mentions
from msgspec import structs
from rich.console import Console
from simulations.simulated_backend import World
from simulations.simulated_supervisors import SupervisedWorld

from backupsync.planner.kube.job_status import JobObservation, observed_status
from backupsync_client.cli.cluster_status import job_line, render_job, render_jobs
from backupsync_client.job_types import parse_job
from backupsync_client.local.events import Snapshot
from backupsync_client.local.progress.reporters import progress_line
from backupsync_client.local.progress.status import render

RATE = 12.4


def training(world):
    """Start a job of three workers in pods, and give its last status a rate."""
    world.pods = True
    world.up()
    progress = structs.replace(world.status.progress, rate=RATE, eta_seconds=75.0)
    world.status = structs.replace(world.status, progress=progress)
    return world


def after_ten_seconds(world):
    world.reconcile()
    world.now += 10
    world.reconcile()
    return world


def on_a_dead_node():
    world = training(World())
    world.silence_node(world.epoch)
    return after_ten_seconds(world)


def being_replaced():
    world = training(World())
    world.vanish(world.epoch)
    return after_ten_seconds(world)


def cut_off_from_the_operator():
    world = training(World())
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], ready=True)
    world.silent = True
    return after_ten_seconds(world)


def silent_in_a_ddp_job():
    world = training(SupervisedWorld())
    world.silent = True
    return after_ten_seconds(world)


def being_replaced_in_a_ddp_job():
    world = training(SupervisedWorld())
    world.vanish(world.epoch)
    return after_ten_seconds(world)


silences = pytest.mark.parametrize(
    ("make_world", "workers"),
    [
        (on_a_dead_node, "0/3"),
        (being_replaced, "0/3"),
        (cut_off_from_the_operator, "?/3"),
        (silent_in_a_ddp_job, "?/3"),
        (being_replaced_in_a_ddp_job, "?/3"),
    ],
)


def status_of(world):
    fields = observed_status(world.status, JobObservation(world.job), "Running", world.now)
    return {name: value for name, value in fields.items() if value is not None}


def drawn(renderable):
    console = Console(file=io.StringIO(), width=200)
    console.print(renderable)
    return console.file.getvalue()


def views_of(world):
    """Return `list`, the two lines of progress, and the two views of `status`, for both backends."""
    document = world.job.model_dump(mode="json", by_alias=True, exclude_none=True)
    job = parse_job(document | {"status": status_of(world)})
    snapshot = Snapshot(job=world.job, status=world.status, aggregator=world.status.progress)
    return (
        drawn(render_jobs([job], namespaces=False)),
        (job_line(job), progress_line(snapshot)),
        (drawn(render_job(job)), drawn(render(snapshot, 40, 200))),
    )


@silences
def test_the_status_has_no_rate_and_claims_a_standstill_only_if_it_is_known(make_world, workers):
    status = status_of(make_world())
    assert status["workers"]["ready"] == workers
    assert not status["progress"].keys() & {"rate", "iterationsPerSecond", "etaSeconds", "remaining"}
    assert status["progress"]["iteration"] > 0


@silences
def test_the_command_line_shows_the_same(make_world, workers):
    table, lines, statuses = views_of(make_world())
    assert workers in table
    assert not any("/s" in text for text in (table, *lines, *statuses))
    assert all(mentions(line, "aggregator", "not responding") for line in lines)
    for text in statuses:
        assert ("0/3 workers live" in text) == ("workers live" in text) == (workers == "0/3")


def test_the_figures_of_an_aggregator_that_responds_are_shown():
    world = training(World())
    status = status_of(world)
    assert (status["workers"]["ready"], status["progress"]["rate"]) == ("3/3", f"{RATE}/s")
    table, lines, statuses = views_of(world)
    assert all(str(RATE) in text for text in (table, *lines, *statuses))


@pytest.mark.parametrize("make_world", [cut_off_from_the_operator, silent_in_a_ddp_job])
def test_the_figures_return_with_the_aggregator(make_world):
    world = make_world()
    world.silent = False
    world.reconcile()
    status = status_of(world)
    assert status["workers"]["ready"] == "3/3"
    assert "rate" in status["progress"]


@pytest.mark.parametrize("phase", ["Running", "Suspended", "Failed"])
def test_only_a_running_job_shows_its_time_remaining(phase):
    world = training(World())
    world.status = structs.replace(world.status, phase=phase)
    table, lines, statuses = views_of(world)
    assert ["eta 1:15" in line for line in lines] == [phase == "Running"] * 2
    assert ("1m15s" in table) == (phase == "Running")
    assert ["1:15 left" in text for text in statuses] == [phase == "Running"] * 2
