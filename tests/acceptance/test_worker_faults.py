"""One run with N = 2 and b = 1 in which a worker is killed, another is paused, and unknown peers connect."""

import secrets
import signal
from typing import NamedTuple

import pytest
from real_jobs.threaded_job import ThreadedJob

from backupsync.runtime.exit_codes import Exit
from backupsync.trace import Gradient, Membership


class Scenario(NamedTuple):
    """The job, and the number of applied updates at each fault."""

    job: ThreadedJob
    killed_at: int
    without: int
    """Consecutive updates without the frozen worker before it was resumed."""
    continued_at: int
    connected_at: int
    exits: dict[str, int]
    counted: dict[str, float]
    shown: dict[str, str]
    frozen_for_good_at: int


@pytest.fixture(scope="module")
def scenario(module_jobs) -> Scenario:
    job: ThreadedJob = module_jobs("worker-faults").write(
        program={"entrypoint": "faulty:Uneven"},
        aggregation={
            "workers": 2,
            "backupWorkers": 1,
            "wire": {"transport": "Tcp", "heartbeatSeconds": 0.5, "timeoutSeconds": 3},
        },
        training={"iterations": 100_000},
    )
    job.start()
    job.wait(lambda: len(job.live()) == 3)
    killed_at = job.wait_for_more(1)
    job.kill(job.worker_pid(0))
    job.wait_until_accepted(0, 2)
    job.kill(job.worker_pid(1), signal.SIGSTOP)
    job.wait(lambda: updates_without(job, 1) >= 10)
    without = updates_without(job, 1)
    job.kill(job.worker_pid(1), signal.SIGCONT)
    continued_at = job.traced_iterations()
    job.wait_until_accepted(1, 1, since=continued_at)
    connected_at, exits, counted, shown = connect_peer(job)
    frozen_for_good_at = job.wait_for_more(1)
    job.kill(job.worker_pid(2), signal.SIGSTOP)
    job.wait_until_accepted(2, 2)
    assert job.stop() == 130, job.explain()
    return Scenario(
        job, killed_at, without, continued_at, connected_at, exits, counted, shown, frozen_for_good_at
    )


def updates_without(job: ThreadedJob, rank: int) -> int:
    """Updates since the last one that a gradient of `rank` was part of."""
    last = [g.iteration for g in job.lines(Gradient) if (g.rank, g.outcome) == (rank, "accepted")]
    return job.traced_iterations() - 1 - max(last, default=-1)


def connect_peer(job: ThreadedJob) -> tuple[int, dict[str, int], dict[str, float], dict[str, str]]:
    """Connect a duplicate worker process, one of a replaced attempt, and one with the wrong key."""
    wrong = job.directory / "wrong-key"
    wrong.write_text(secrets.token_bytes(32).hex())
    before = job.traced_iterations()
    processes = {
        "duplicate": job.start_process("worker", job.worker_launch(1, 1), "duplicate.log"),
        "revenant": job.start_process("worker", job.worker_launch(0, 1), "revenant.log"),
        "stranger": job.start_process("worker", job.worker_launch(2, 1, key_file=str(wrong)), "stranger.log"),
    }
    exits = {name: job.exit_code(process) for name, process in processes.items()}
    codes = ("duplicate", "not-a-member", "wrong-key")
    counted = {code: job.metric(f'backupsync_refused_messages_total{{code="{code}"}}') for code in codes}
    status = job.asked()
    assert status is not None
    return before, exits, counted, {refusal.peer: refusal.code for refusal in status.refusals}


def test_with_a_backup_every_iteration_averages_its_n_whatever_happens(scenario: Scenario) -> None:
    updates = scenario.job.updates()
    assert [u.iteration for u in updates] == list(range(len(updates)))
    assert {(u.required, u.accepted, u.note) for u in updates} == {(2, 2, None)}


def test_no_iteration_waits_for_the_successor_of_a_killed_worker(scenario: Scenario) -> None:
    joined = [m for m in scenario.job.lines(Membership) if (m.rank, m.attempt) == (0, 2)]
    assert joined[0].iteration > scenario.killed_at


def test_training_continues_without_a_paused_worker_and_accepts_it_again_later(
    scenario: Scenario,
) -> None:
    assert scenario.without >= 10
    assert scenario.job.accepted(1, 1, since=scenario.continued_at)


def test_a_worker_that_stays_frozen_is_replaced(scenario: Scenario) -> None:
    assert scenario.job.accepted(2, 2, since=scenario.frozen_for_good_at)
    assert not [p for p in scenario.job.processes().values() if p.status() == "stopped"]


def test_a_second_process_of_a_worker_is_refused_as_a_duplicate(scenario: Scenario) -> None:
    assert scenario.exits["duplicate"] == Exit.FENCED
    assert scenario.counted["duplicate"] >= 1
    assert scenario.shown["rank 1 attempt 1"] == "duplicate"


def test_a_returning_process_of_a_replaced_attempt_is_refused(scenario: Scenario) -> None:
    assert scenario.exits["revenant"] == Exit.FENCED
    assert scenario.counted["not-a-member"] >= 1
    assert scenario.shown["rank 0 attempt 1"] == "not-a-member"


def test_a_peer_with_another_key_is_refused(scenario: Scenario) -> None:
    assert scenario.exits["stranger"] == Exit.CONFIGURATION
    assert scenario.counted["wrong-key"] >= 1
    assert scenario.shown["rank 2 attempt 1"] == "wrong-key"


def test_training_continues_while_unknown_peers_connect(scenario: Scenario) -> None:
    assert scenario.frozen_for_good_at > scenario.connected_at
    assert scenario.job.accepted(1, 1, since=scenario.connected_at)
    assert scenario.job.accepted(0, 2, since=scenario.connected_at)
