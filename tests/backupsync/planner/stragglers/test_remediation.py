"""Straggler remediation: in-place restart and surge, how they finish, and when they are cancelled."""

import pytest
from message_facts import mentions
from msgspec import structs

from .simulated_job import SimulatedJob

QUICK = {"warmUpWindows": 1, "patience": {"withSlack": 2, "withoutSlack": 1}}


def quick(workers: int = 4, backups: int = 2, **settings: object) -> SimulatedJob:
    """A warmed-up job that detects a straggler within two windows."""
    return SimulatedJob(workers, backups, **{**QUICK, **settings}).warm()


def on(*nodes: str):
    """Workers on these nodes are slow."""
    return lambda member: 2.0 if member.node in nodes and member.rank == 3 else 1.0


def test_with_a_spare_backup_it_is_restarted_in_place_and_then_replaced_on_another_node():
    job = quick()
    job.factor = on("node-a")
    job.close(30)
    assert job.remediations() == ["Restart 3", "Surge 3"]
    assert job.steps[1].avoid == ("node-a",)
    assert mentions(job.steps[1].reason, "replace worker 3", "avoiding node-a", "did not help")
    assert (job.members[3].attempt, job.members[3].node) == (2, "node-b")
    assert job.reasons() == [
        "StragglerDetected",
        "StragglerRestarted",
        "StragglerSurged",
        "StragglerReplaced",
        "StragglerRecovered",
    ]
    assert mentions(job.events[3].message, "worker 3", "attempt 2", "node-b", "attempt 1")
    assert job.history.under_way is None


def test_a_restart_that_helps_is_all_that_is_done():
    job = quick()
    job.factor = lambda member: 2.0 if member.rank == 3 and member.start == 0 else 1.0
    job.close(30)
    assert job.remediations() == ["Restart 3"]
    assert job.reasons() == ["StragglerDetected", "StragglerRestarted", "StragglerRecovered"]
    assert job.history.nodes == ()  # the node was not to blame


def test_without_restart_first_it_is_replaced_at_once():
    job = quick(restartFirst=False)
    job.factor = on("node-a")
    job.close(30)
    assert job.remediations() == ["Surge 3"]


def test_without_a_spare_backup_there_is_no_restart_first():
    job = quick(3, 1, minimumPeers=3)
    job.factor = lambda member: 2.0 if member.node == "node-a" else 1.0  # ranks 0 and 3: b + 1 of them
    job.close(30)
    assert job.remediations() == ["Surge 0", "Surge 3"]
    assert mentions(job.steps[0].reason, "immediately", "backup workers (1)")
    assert {m.node for m in job.members.values()} == {"node-b", "node-c"}
    assert job.history.ranks[0].straggler is False


def test_a_straggler_that_waited_for_its_turn_keeps_its_shorter_patience():
    patience = {"withSlack": 9, "withoutSlack": 2}
    job = quick(3, 1, minimumPeers=2, patience=patience)
    job.factor = lambda member: 2.0 if member.node == "node-a" else 1.0
    job.close(4)
    assert job.remediations() == ["Surge 0", "Surge 3"]
    assert job.verdict(3).patience == 2


def test_urgency_ends_with_recovery():
    job = quick(3, 1, minimumPeers=2)
    job.factor = lambda member: 2.0 if member.node == "node-a" else 1.0
    job.close(12)
    assert job.reasons().count("StragglerRecovered") == 2
    job.now += 3 * 3600
    job.slow(3)
    job.close(3)
    assert job.remediations() == ["Surge 0", "Surge 3", "Restart 3"]


def test_a_replacement_avoids_every_recently_slow_node():
    job = quick(restartFirst=False)
    job.factor = lambda member: 2.0 if (member.rank, member.node) in {(3, "node-a"), (4, "node-b")} else 1.0
    job.scene["suspect_nodes"] = ("node-z",)
    job.close(40)
    assert [(r.rank, r.avoid) for r in job.steps] == [
        (3, ("node-a", "node-b", "node-z")),
        (4, ("node-b", "node-a", "node-z")),
    ]
    assert job.members[4].node == "node-c"


def test_a_message_lists_only_a_few_of_many_nodes():
    job = quick(restartFirst=False).slow(3)
    job.scene["suspect_nodes"] = tuple(f"node-{n}" for n in range(40))
    job.close(2)
    assert len(job.steps[0].avoid) == 16
    assert job.steps[0].avoid[0] == "node-a"
    assert "node-a and, if possible, node-0, node-1 and 13 more" in job.steps[0].reason


def test_suspicion_of_a_node_halves_and_is_gone():
    job = quick(restartFirst=False)
    job.factor = on("node-a")
    job.close(10)
    assert [n.node for n in job.history.nodes] == ["node-a"]
    job.now += 3 * 3600
    job.factor = lambda member: 2.0 if member.rank == 4 else 1.0
    job.close(3)
    assert (job.remediations()[-1], job.steps[-1].avoid) == ("Surge 4", ("node-b",))


def test_processes_have_no_nodes_to_avoid():
    job = quick(pods=False)
    job.factor = lambda member: 2.0 if (member.rank, member.attempt) == (3, 1) else 1.0
    job.close(30)
    assert [(r.kind, r.avoid) for r in job.steps] == [("Restart", ()), ("Surge", ())]
    assert (job.history.nodes, job.members[3].attempt) == ((), 2)


def test_slowness_that_follows_the_rank_to_another_node_is_left_alone():
    job = quick().slow(3)
    result = job.close(60)
    assert job.remediations() == ["Restart 3", "Surge 3"]
    assert job.reasons().count("StragglerFollowsRank") == 1
    assert job.verdict(3, result).guard == "FollowsRank"
    assert mentions(job.verdict(3, result).reason, "slow", "node-a", "node-b")
    assert job.history.nodes == ()  # neither node is to blame
    job.slow()
    job.close(3)
    assert job.reasons()[-1] == "StragglerRecovered"
    job.slow(3)
    job.now += 3 * 3600  # the cool-down is over
    job.close(3)
    assert job.remediations()[2:] == ["Restart 3"]  # a new detection


def test_two_nodes_are_remembered_per_rank():
    job = quick().slow(3)
    job.close(60)
    job.members[3] = structs.replace(job.members[3], attempt=3, node="node-c")
    job.close(10)
    assert job.history.ranks[3].places == ("node-b", "node-c")
    assert job.reasons().count("StragglerFollowsRank") == 1


def test_slowness_that_follows_the_rank_to_another_process_is_left_alone():
    job = quick(pods=False).slow(3)
    result = job.close(60)
    assert job.remediations() == ["Restart 3", "Surge 3"]
    assert mentions(job.verdict(3, result).reason, "slow", "attempt 1", "attempt 2")


def test_being_slow_again_on_the_same_node_counts_once():
    job = quick(budget={"perRank": 3, "perJob": 10}).slow(3)
    for member in job.members.values():
        job.members[member.rank] = structs.replace(member, node="node-a")
    assess = job.assess

    def only_one_node(samples=None):
        result = assess(samples)
        if job.candidate is not None:
            job.candidate = structs.replace(job.candidate, node="node-a")
        return result

    job.assess = only_one_node
    job.close(100)
    assert "StragglerFollowsRank" not in job.reasons()
    assert job.remediations() == ["Restart 3", "Surge 3", "Restart 3"]
    assert job.reasons().count("StragglerBudgetExhausted") == 1


def test_an_unschedulable_replacement_is_cancelled_and_the_straggler_kept():
    job = quick(restartFirst=False, surge={"pendingSeconds": 300}).slow(3)
    job.has_capacity = False
    job.close(2)
    assert job.remediations() == ["Surge 3"]
    job.close(2)
    assert job.remediations() == ["Surge 3"]  # 240 s
    job.close()
    assert job.remediations() == ["Surge 3", "CancelSurge 3"]
    assert job.steps[1].attempt == 2
    assert "has not started after 360 s" in job.events[-1].message
    assert (job.events[-1].kind, job.events[-1].reason) == ("Warning", "SurgeCancelled")
    assert (job.candidate, job.members[3].attempt, job.history.under_way) == (None, 1, None)


def test_cancelling_needs_no_metrics_and_also_happens_between_windows():
    from backupsync.planner.stragglers.samples import unusable_samples

    job = quick(restartFirst=False).slow(3)
    job.has_capacity = False
    job.close(2)
    job.now += 300
    result = job.assess(unusable_samples("MetricsMissing", "there are none"))
    assert (result.remedy.kind, result.notices[0].reason) == ("CancelSurge", "SurgeCancelled")


def test_a_running_replacement_may_take_twice_as_long():
    job = quick(restartFirst=False).slow(3)
    job.has_capacity = False
    job.close(2)
    job.candidate = structs.replace(job.candidate, ready=True)
    job.close(4)
    assert job.remediations() == ["Surge 3"]  # 480 s
    job.close()
    assert job.remediations() == ["Surge 3", "CancelSurge 3"]
    assert mentions(job.events[-1].message, "running", "no gradient", "600 s")


def test_a_restart_that_never_happens_is_followed_by_a_surge():
    job = quick().slow(3)
    job.restarts_on_request = False
    job.close(20)
    assert job.remediations() == ["Restart 3", "Surge 3"]


def test_a_restart_is_over_once_the_worker_is_live_again():
    job = quick().slow(3)
    job.close(2)
    job.members[3] = structs.replace(job.members[3], ready=False)
    job.assess()
    assert job.history.under_way is not None
    job.members[3] = structs.replace(job.members[3], ready=True)
    job.assess()
    assert job.history.under_way is None


def test_a_restart_whose_rank_is_gone_is_over():
    job = quick().slow(5)
    job.restarts_on_request = False
    job.close(2)
    assert job.remediations() == ["Restart 5"]
    del job.members[5]
    job.assess()
    assert job.history.under_way is not None  # its pod may come back
    job.backups = 1
    job.assess()
    assert job.history.under_way is None


def test_a_restart_that_ends_in_another_attempt_is_over_and_no_replacement():
    job = quick().slow(3)
    job.restarts_on_request = False
    job.close(2)
    job.members[3] = structs.replace(job.members[3], attempt=2)
    job.assess()
    assert job.history.under_way is None
    assert "StragglerReplaced" not in job.reasons()


def test_a_surge_whose_replica_is_gone_is_over():
    job = quick(restartFirst=False).slow(3)
    job.has_capacity = False
    job.close(2)
    job.candidate = None
    job.assess()
    assert job.history.under_way is None
    assert "StragglerReplaced" not in job.reasons()


def test_a_surge_whose_rank_is_gone_is_over():
    job = quick(restartFirst=False).slow(5)
    job.has_capacity = False
    job.close(2)
    assert job.remediations() == ["Surge 5"]
    job.backups, job.candidate = 1, None
    del job.members[5]
    job.assess()
    assert (job.history.under_way, job.candidate) == (None, None)


@pytest.mark.parametrize("mode", ["Observe", "DryRun"])
def test_other_modes_do_nothing(mode):
    job = quick(mode=mode).slow(3)
    before = job.members.copy()
    job.close(30)
    assert (job.members, job.candidate, job.history.steps) == (before, None, ())


@pytest.mark.parametrize("has_capacity", [True, False])
def test_a_surge_in_progress_completes_when_the_mode_changes(has_capacity):
    job = quick(restartFirst=False).slow(3)
    job.has_capacity = has_capacity
    job.close(2)
    job.spec = SimulatedJob(mode="Observe", **QUICK).spec
    job.close(20)
    assert job.remediations() == ["Surge 3"] + ["CancelSurge 3"] * (not has_capacity)
    assert ("StragglerReplaced" in job.reasons()) is has_capacity
    assert (job.history.under_way, job.candidate) == (None, None)


def test_a_dry_run_reports_once_per_detection():
    job = quick(mode="DryRun").slow(3)
    result = job.close(30)
    assert job.remediations() == ["would Restart 3"]
    assert job.reasons() == ["StragglerDetected", "StragglerDryRun"]
    assert mentions(job.events[1].message, "would restart worker 3", "0.4 s")
    assert job.verdict(3, result).guard == "DryRun"
    job.slow()
    job.close(3)
    job.slow(3)
    job.close(3)
    assert job.remediations() == ["would Restart 3"] * 2


def test_a_dry_run_reports_one_straggler_after_the_other():
    job = quick(mode="DryRun").slow(2, 3)
    job.close(2)
    assert job.remediations() == ["would Restart 2"]
    job.close()
    assert job.remediations() == ["would Restart 2", "would Restart 3"]


def test_nothing_is_chosen_between_windows():
    job = quick().slow(3)
    job.scene["paused"] = True
    job.close(3)
    job.scene["paused"] = False
    for _ in range(3):
        job.now += 5
        assert job.assess().remedy is None
    job.close()
    assert job.remediations() == ["Restart 3"]
