"""The break-even rule, on given losses."""

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.analysis.waiting.slow_workers import SlowWorkers
from backupsync.planner.stragglers.break_even import LASTING_SECONDS, MIN_PRICE_SECONDS
from backupsync.planner.stragglers.break_even_records import BREAKER_BLOCKS
from backupsync.planner.stragglers.follow_ups import FOLLOW_UP_BLOCKS, check_follow_up, mark_of
from backupsync.planner.stragglers.samples import Samples
from backupsync.planner.stragglers.types import FollowUp, MemberView, StragglerHistory

from .simulated_job import BLOCK_SECONDS, PricedJob


@pytest.mark.parametrize("workers", [2, 3, 8])
def test_a_worker_is_replaced_when_it_has_cost_twice_the_price(workers):
    job = PricedJob(workers).slow_first(1)
    assert job.run_until_action() == pytest.approx(2 * 60 / (1 - 1 / 1.4), abs=BLOCK_SECONDS)
    assert job.remediations() == ["Surge 1"]
    assert mentions(
        job.message("StragglerSurged"),
        "worker 1 on node-b is 1.4 times slower",
        "cost the job 126 s",
        "costs 60 s",
    )
    assert [(node.node, node.evidence) for node in job.history.nodes] == [
        ("node-b", "worker 1 was 1.4 times slower; cause: slow machine")
    ]


def test_the_detection_names_both_conditions_for_a_replacement():
    job = PricedJob().slow_first(1)
    job.run_until_action()
    assert mentions(job.message("StragglerDetected"), "cost 120 s", "slow for 4 min")


def test_a_later_event_gives_the_measured_gain():
    job = PricedJob().slow_first(1)
    job.run_until_action()
    job.run(3 * BLOCK_SECONDS)
    assert (job.verdict(1).state, job.stragglers()) == ("Recovering", [])
    job.run((FOLLOW_UP_BLOCKS + 1) * BLOCK_SECONDS)
    assert job.reasons() == [
        "StragglerDetected",
        "StragglerSurged",
        "StragglerReplaced",
        "StragglerRecovered",
    ]
    assert mentions(job.message("StragglerRecovered"), "worker 1", "100.0 examples per second", "40% more")
    assert job.verdict(1).state == "Healthy"
    assert [node.node for node in job.history.nodes] == ["node-b"]


def test_the_operator_names_the_workers_that_the_aggregator_has_confirmed():
    job = PricedJob(mode="Observe").slow_first(1)
    for _ in range(20):
        result = job.run(BLOCK_SECONDS)
        confirmed = [worker.rank for worker in job.totals.confirmed()]
        assert job.stragglers() == confirmed
        assert [verdict.state for verdict in result.verdicts] == [
            "Healthy",
            "Straggler" if confirmed else "Slow",
            "Healthy",
        ]
    job.slow().run(BLOCK_SECONDS)
    assert job.stragglers() == []


@pytest.mark.parametrize(
    ("scene", "override", "price"),
    [
        ({"start_seconds": 200}, None, MIN_PRICE_SECONDS),
        ({"start_seconds": 5, "restarts_all": True}, None, MIN_PRICE_SECONDS),
        ({"start_seconds": 200, "restarts_all": True}, None, 200),
        ({"start_seconds": 200, "pull_seconds": 150, "restarts_all": True}, None, 50),
        ({"start_seconds": 200, "restarts_all": True}, 10, 10),
        ({"start_seconds": 200}, 500, 500),
    ],
)
def test_the_price_is_the_pause_in_training_with_a_floor_unless_the_user_sets_it(scene, override, price):
    job = PricedJob(replacementSeconds=override)
    job.scene |= scene
    assert job.run(BLOCK_SECONDS).history.break_even.price == price


@pytest.mark.parametrize(("start_seconds", "is_replaced"), [(300, True), (660, False)])
def test_a_replacement_gains_nothing_until_it_has_started(start_seconds, is_replaced):
    job = PricedJob().slow_first(1)
    job.scene |= {"start_seconds": start_seconds, "iterations_left": round(700 / job.iteration)}
    job.run(600)
    assert job.remediations() == ["Surge 1"] * is_replaced


def test_a_costly_slowdown_must_also_last():
    job = PricedJob(replacementSeconds=1).slow_first(1, factor=5)
    assert job.run_until_action() == LASTING_SECONDS


@pytest.mark.parametrize(("fast_seconds", "is_replaced"), [(60, True), (200, True), (240, False)])
def test_bursts_add_up_if_they_fill_more_than_a_third_of_the_time(fast_seconds, is_replaced):
    job = PricedJob()
    for _ in range(20):
        job.slow_first(1, factor=1.5).run(120)
        job.slow().run(fast_seconds)
    assert job.remediations() == ["Surge 1"] * is_replaced
    assert bool(job.history.nodes) == is_replaced


def test_a_node_is_no_longer_suspected_if_its_worker_recovers_there():
    job = PricedJob(mode="Observe").slow(1, factor=1.2)
    job.run(LASTING_SECONDS)
    assert [node.node for node in job.history.nodes] == ["node-b"]
    job.slow().run((FOLLOW_UP_BLOCKS - 1) * BLOCK_SECONDS)
    assert (job.stragglers(), len(job.history.nodes)) == ([], 1)
    job.run(BLOCK_SECONDS)
    assert job.history.nodes == ()
    assert job.reasons() == ["StragglerDetected", "StragglerRecovered"]


def test_a_worker_behind_a_backup_is_replaced_too():
    job = PricedJob(2, 1).slow_first(1, factor=10)
    assert job.run_until_action() == pytest.approx(2 * 60 / 0.3, abs=BLOCK_SECONDS)


def test_one_restart_replaces_all_slow_workers_for_one_price():
    job = PricedJob(4).slow_first(1, 2)
    job.scene["restarts_all"] = True
    assert job.run_until_action() == pytest.approx(2 * 60 / (1 - 1 / 1.4), abs=BLOCK_SECONDS)
    assert (job.steps[0].rank, job.steps[0].others) == (1, (2,))
    job.run(3600)
    assert len(job.steps) == 1
    assert job.reasons().count("StragglerRecovered") == 2
    assert {node.node for node in job.history.nodes} == {"node-b", "node-c"}


@pytest.mark.parametrize("ranks", [(1,), (1, 2)])
def test_the_joint_cost_is_given_only_if_one_restart_replaces_several_workers(ranks):
    job = PricedJob(4).slow_first(*ranks)
    job.scene["restarts_all"] = True
    job.run_until_action()
    (remedy,) = job.steps
    for text in (remedy.reason, remedy.facts):
        if len(ranks) > 1:
            assert mentions(text, "cost the job 63 s", "2 slow workers", "together cost 126 s")
        else:
            assert "together" not in text


def test_surges_replace_two_slow_workers_one_after_the_other():
    job = PricedJob(4).slow_first(1, 2)
    job.run(1200)
    assert job.remediations() == ["Surge 1", "Surge 2"]


def test_a_rank_that_is_slow_on_a_second_node_stays_and_doubles_the_price():
    job = PricedJob().slow(1, factor=1.4)
    job.run(3600)
    assert job.remediations() == ["Surge 1"]
    assert mentions(job.message("StragglerStillSlow"), "worker 1", "120 s")
    assert mentions(job.message("StragglerFollowsRank"), "node-b", "node-a", "960 s")
    assert (job.verdict(1).guard, job.stragglers(), job.history.nodes) == ("FollowsRank", [1], ())
    job.now += job.spec.budget.period_seconds
    assert job.run(BLOCK_SECONDS).history.break_even.price == 60


@pytest.mark.parametrize("comes_back", [False, True])
def test_useless_restarts_of_all_workers_become_rare(comes_back):
    job = PricedJob(replacementSeconds=30).slow(1, factor=2)
    job.scene["restarts_all"] = True
    waits = []
    for _ in range(3):
        waits.append(job.run_until_action())
        if comes_back:
            job.members[1] = structs.replace(job.members[1], node="node-b")
    assert waits == [LASTING_SECONDS, 960, 3840]


def test_a_rank_that_meets_a_second_slow_node_tries_a_third_and_both_are_suspected():
    job = PricedJob()
    job.factor = lambda member: 2.0 if member.rank == 1 and member.node != "node-c" else 1.0
    job.run(2600)
    assert [step.avoid for step in job.steps] == [("node-b",), ("node-a", "node-b")]
    assert (job.stragglers(), {node.node for node in job.history.nodes}) == ([], {"node-a", "node-b"})


@pytest.mark.parametrize(
    ("first_cause", "loading_seconds", "follows_rank"),
    [("compute", 400, False), ("compute", 700, False), ("data", 400, False), ("data", 700, True)],
)
def test_only_the_same_lasting_cause_follows_a_rank(first_cause, loading_seconds, follows_rank):
    job = PricedJob().slow(1, factor=1.4)
    job.cause = first_cause
    job.run_until_action()
    job.cause = "data"
    job.run(loading_seconds)
    assert ("StragglerFollowsRank" in job.reasons()) == follows_rank
    assert ("node-b" in [node.node for node in job.history.nodes]) != follows_rank
    assert job.history.break_even.price == (60 if loading_seconds == 400 else 120)


def test_on_one_node_each_try_takes_twice_as_long_until_one_helps():
    job = PricedJob()
    job.members = {rank: structs.replace(member, node="node-a") for rank, member in job.members.items()}
    job.scene["single_node"] = True
    job.factor = lambda member: 1.25 if member.rank == 1 and member.attempt <= 3 else 1.0
    assert [job.run_until_action() for _ in range(3)] == pytest.approx([600, 1200, 2400], abs=60)
    assert job.run(600).history.break_even.price == 60


def test_a_clearly_slower_replacement_has_a_fault_of_its_own():
    job = PricedJob()
    job.factor = lambda member: {1: 1.4, 2: 1.7}.get(member.attempt, 1.0) if member.rank == 1 else 1.0
    job.run(3600)
    assert job.remediations() == ["Surge 1", "Surge 1"]
    assert "StragglerFollowsRank" not in job.reasons()


def test_a_slightly_slower_replacement_shows_that_the_slowness_follows_the_rank():
    job = PricedJob()
    job.slow(1, factor=1.4).run_until_action()
    job.slow(1, factor=1.6).run(LASTING_SECONDS + 2 * BLOCK_SECONDS)
    assert "StragglerFollowsRank" in job.reasons()


def test_a_replacement_whose_slowness_shows_only_after_a_few_blocks_has_not_helped():
    job = PricedJob().slow_first(1)
    job.run_until_action()
    job.run(5 * BLOCK_SECONDS)
    job.slow(1, factor=1.4).run(LASTING_SECONDS)
    assert "StragglerRecovered" not in job.reasons()
    assert "StragglerStillSlow" in job.reasons()


def test_a_slow_node_that_another_rank_inherits_raises_the_price():
    job = PricedJob()
    job.scene["restarts_all"] = True
    job.factor = lambda member: 1.4 if member.node == "node-b" else 1.0
    job.run_until_action()
    job.members[0] = structs.replace(job.members[0], node="node-b")
    assert job.run(LASTING_SECONDS + BLOCK_SECONDS).history.break_even.price == 120
    assert "StragglerFollowsRank" not in job.reasons()


@pytest.mark.parametrize(
    ("cause", "was_fast", "backups", "first"),
    [
        ("throttling", True, 1, "Restart 1"),
        ("throttling", False, 1, "Surge 1"),
        ("throttling", True, 0, "Surge 1"),
        ("compute", True, 1, "Surge 1"),
        ("contention", True, 1, "Surge 1"),
    ],
)
def test_a_restart_in_place_comes_first_only_if_the_evidence_points_to_the_process(
    cause, was_fast, backups, first
):
    job = PricedJob(3, backups)
    job.cause = cause
    if was_fast:
        job.run(600)
    job.slow_first(1, factor=3).run(3600)
    assert job.remediations()[0] == first
    assert job.remediations()[-1] == "Surge 1"
    assert job.history.break_even.price == 60


@pytest.mark.parametrize("backups", [0, 1, 3])
@pytest.mark.parametrize("factor", [1.6, 3])
@pytest.mark.parametrize("restart_first", [False, True])
@pytest.mark.parametrize("is_attributed", [False, True])
def test_whatever_the_thresholds_replace_is_replaced_no_later(backups, factor, restart_first, is_attributed):
    def seconds_until_replaced(job):
        job.slow_first(1, factor=factor)
        seconds = job.run_until_action()
        return seconds if job.steps[-1].kind == "Surge" else seconds + job.run_until_action()

    by_thresholds = PricedJob(10, backups, restartFirst=restart_first)
    del by_thresholds.scene["rule"]
    job = PricedJob(10, backups, restartFirst=restart_first, replacementSeconds=10_000)
    if not is_attributed:
        job.totals = BlindTotals()
    assert seconds_until_replaced(job) <= seconds_until_replaced(by_thresholds)
    job.run(1200)
    assert (job.stragglers(), job.reasons().count("StragglerRecovered")) == ([], 1)


class BlindTotals(SlowWorkers):
    """Names no worker, as if the cause were none that a new pod can cure."""

    def take(self, losses, seconds):
        super().take([], seconds)


def test_observe_says_once_what_enforce_would_do_and_keeps_count_of_the_saving():
    job = PricedJob(mode="Observe").slow_first(1)
    job.run(1400)
    assert job.steps == []
    assert mentions(job.message("StragglerNotReplaced"), "worker 1 on node-b", "Enforce", "29%")
    assert job.history.break_even.missed_saving == pytest.approx(400 - 3 * 60)
    assert mentions(job.verdict(1).reason, "cost the job 400 s", "would have saved about 220 s", "Observe")


def test_a_worker_that_is_already_costly_at_the_first_assessment_is_reported_in_full():
    job = PricedJob(mode="Observe").slow_first(1)
    job.run(800)
    job.history = StragglerHistory()
    result = job.assess()
    assert mentions(job.verdict(1, result).reason, "Enforce would have saved")
    assert [node.node for node in job.history.nodes] == ["node-b"]


def test_a_dry_run_reports_once():
    job = PricedJob(mode="DryRun").slow_first(1)
    job.run(3600)
    assert job.remediations() == ["would Surge 1"]
    assert mentions(job.message("StragglerDryRun"), "would replace worker 1", "a new pod costs 60 s")


@pytest.mark.parametrize(
    ("scene", "guard"),
    [
        ({"paused": True}, "Paused"),
        ({"oversubscribed": True}, "CPUOversubscribed"),
        ({"iterations_left": 100}, "EndsSoon"),
        ({"restarts_all": True, "why_no_action": "it cannot resume"}, "NoRestart"),
    ],
)
def test_the_guards_apply(scene, guard):
    job = PricedJob().slow_first(1)
    job.scene |= scene
    job.run(1200)
    assert (job.steps, job.verdict(1).guard) == ([], guard)


def test_a_replacement_that_the_rest_of_the_job_cannot_repay_is_left_out():
    job = PricedJob(replacementSeconds=300).slow_first(1)
    job.scene["iterations_left"] = round(1000 / job.iteration)
    job.run(2400)
    assert (job.steps, job.verdict(1).guard) == ([], "EndsSoon")
    job.scene["iterations_left"] = round(1100 / job.iteration)
    assert job.run_until_action() == BLOCK_SECONDS


def test_rare_long_iterations_count_towards_the_time_that_can_repay_a_replacement():
    job = PricedJob(replacementSeconds=300).slow_first(1)
    job.pause_per_iteration = job.iteration
    job.scene["iterations_left"] = round(600 / job.iteration)  # 1,200 s, and 1,050 s repay the price
    job.run_until_action()
    assert job.remediations() == ["Surge 1"]


@pytest.mark.parametrize("workers", [3, 8])
@pytest.mark.parametrize(("iteration_seconds", "seconds_left"), [(0.1, 300), (30.0, 3600)])
def test_a_replacement_that_pays_is_made_even_in_the_last_metrics_windows(
    workers, iteration_seconds, seconds_left
):
    job = PricedJob(workers).slow_first(1, factor=4.0)
    job.iteration = iteration_seconds
    job.scene["iterations_left"] = round(seconds_left / iteration_seconds)
    assert job.run_until_action() == LASTING_SECONDS
    assert job.remediations() == ["Surge 1"]


@pytest.mark.parametrize(("seconds_left", "remediations"), [(30, []), (300, ["Surge 1"])])
def test_in_the_last_windows_a_worker_over_the_thresholds_is_replaced_if_that_pays(
    seconds_left, remediations
):
    job = PricedJob(8).slow_first(1, factor=4.0)
    job.scene |= {"paused": True, "iterations_left": round(seconds_left / job.iteration)}
    job.run(1800)
    (record,) = [record for record in job.history.ranks if record.straggler]
    assert record.streak >= job.spec.patience.without_slack
    job.scene["paused"] = False
    job.run(BLOCK_SECONDS)
    assert job.remediations() == remediations


def test_the_budget_and_the_cooldown_apply():
    job = PricedJob(replacementSeconds=1, budget={"perRank": 2})
    job.members = {rank: structs.replace(member, node="node-a") for rank, member in job.members.items()}
    job.scene["single_node"] = True
    job.slow(1).run_until_action()
    assert job.run_until_action() == job.spec.cooldown.seconds
    job.run(3600)
    assert (len(job.steps), job.verdict(1).guard) == (2, "RankBudget")


def test_nothing_is_replaced_while_most_workers_are_slow_nor_while_they_recover():
    job = PricedJob(4).slow(1, 2, 3, factor=1.4)
    job.run(3600)
    assert job.verdict(1).guard == "CircuitBreaker"
    assert mentions(job.message("StragglersJobWide"), "3 of 4", "balance")
    assert job.history.nodes == ()
    job.slow(1, factor=1.4)
    assert job.run_until_action() == BREAKER_BLOCKS * BLOCK_SECONDS


@pytest.mark.parametrize(
    ("workers", "slow", "is_job_wide"), [(4, 2, False), (3, 2, True), (8, 3, False), (8, 4, True)]
)
def test_two_slow_workers_may_be_bad_luck_but_half_of_a_larger_job_is_not(workers, slow, is_job_wide):
    job = PricedJob(workers).slow(*range(slow), factor=1.4).on_nodes(1)
    job.run(4 * BLOCK_SECONDS)
    assert ("StragglersJobWide" in job.reasons()) is is_job_wide


def test_the_same_block_is_not_acted_on_twice_and_an_old_attempt_is_not_judged():
    job = PricedJob().slow_first(1)
    job.run_until_action()
    for _ in range(3):
        job.assess()
    assert len(job.steps) == 1
    assert (job.members[1].attempt, job.stragglers()) == (2, [])


def test_a_cancelled_surge_is_not_a_failed_replacement():
    job = PricedJob().slow_first(1)
    job.has_capacity = False
    job.run_until_action()
    job.run_until_action()
    assert job.remediations() == ["Surge 1", "CancelSurge 1"]
    assert (job.history.break_even.follow_ups, job.history.break_even.price) == ((), 60)


def test_a_rank_that_only_the_thresholds_find_is_also_replaced_only_once():
    job = PricedJob(5).slow(0)
    job.totals = BlindTotals()
    job.run(4 * 3600)
    assert (job.remediations(), job.verdict(0).guard) == (["Surge 0"], "FollowsRank")
    assert "StragglerRecovered" not in job.reasons()
    assert job.history.nodes == ()


@pytest.mark.parametrize("restarts_all", [False, True])
def test_one_fast_machine_does_not_protect_a_very_slow_one(restarts_all):
    job = PricedJob(4)
    job.scene["restarts_all"] = restarts_all
    job.factor = lambda member: 2.2 if (member.rank, member.attempt) == (3, 1) else [1, 1.1][member.rank > 0]
    job.run(7200)
    assert [(step.rank, step.others) for step in job.steps] == [(3, ())]


def test_the_breaker_of_the_thresholds_does_not_stay_open_in_a_job_that_is_too_small_for_them():
    job = PricedJob(4).slow_first(1)
    job.history = structs.replace(job.history, breaker_open=True)
    job.run(600)
    assert job.remediations() == ["Surge 1"]


@pytest.mark.parametrize("change", ["eviction", "new aggregator"])
def test_a_worker_that_has_not_been_compared_yet_has_not_recovered(change):
    job = PricedJob().slow(1, factor=1.4)
    job.run(3600)
    if change == "eviction":
        job.members[1] = structs.replace(job.members[1], attempt=3, node="node-c")
    else:
        job.epoch += 1
        job.totals = SlowWorkers()
    job.assess()
    job.run(3000)
    assert (job.remediations(), job.verdict(1).guard) == (["Surge 1"], "FollowsRank")
    assert (job.reasons().count("StragglerDetected"), job.reasons().count("StragglerRecovered")) == (1, 0)


def test_the_losses_that_a_new_aggregator_has_restored_are_not_acted_on():
    job = PricedJob().slow_first(1)
    job.scene["paused"] = True
    job.run(1000)
    job.scene["paused"] = False
    job.epoch += 1
    job.window = 0
    job.assess()
    job.slow().run(600)
    assert job.steps == []


def test_a_change_to_the_thresholds_forgets_the_stragglers_that_they_cannot_see():
    job = PricedJob(mode="Observe").slow_first(1)
    job.run(600)
    del job.scene["rule"]
    assert job.run(BLOCK_SECONDS).history.break_even.price == 0
    assert job.stragglers() == []


@pytest.mark.parametrize(
    "scene", [{"paused": True}, {"oversubscribed": True}, {"why_no_action": "it cannot resume"}]
)
def test_observe_promises_nothing_that_enforce_would_refuse(scene):
    job = PricedJob(mode="Observe").slow_first(1)
    job.scene |= scene
    job.run(3600)
    assert "StragglerNotReplaced" not in job.reasons()
    assert job.history.break_even.missed_saving == 0
    assert "would have saved" not in job.verdict(1).reason


def test_observe_promises_nothing_in_a_job_that_ends_before_a_replacement_would_pay():
    job = PricedJob(mode="Observe").slow_first(1)
    for seconds_left in range(580, 0, -round(BLOCK_SECONDS)):  # due after 420 s, and repaid after 630 s
        job.scene["iterations_left"] = round(seconds_left / job.iteration)
        job.run(BLOCK_SECONDS)
    assert job.verdict(1).guard == "Observe"
    assert "StragglerNotReplaced" not in job.reasons()
    assert job.history.break_even.missed_saving == 0
    assert "would have saved" not in job.verdict(1).reason


def test_the_condition_does_not_claim_a_metrics_window_before_the_first_has_ended():
    job = PricedJob()
    _, available = job.run(BLOCK_SECONDS).conditions
    assert job.window == 0
    assert (available.status, available.reason) == ("True", "MetricsFresh")
    assert mentions(available.message, "break-even", "has not ended")


def test_workers_that_recover_a_few_blocks_apart_are_not_replaced():
    job = PricedJob(4).slow(1, 2, 3, factor=1.4)
    job.run(3600)
    job.slow(1, factor=1.4).run(4 * BLOCK_SECONDS)
    job.slow().run(3600)
    assert job.remediations() == []


@pytest.mark.parametrize(("blocks", "is_warm"), [(1, False), (2, True)])
def test_the_gain_is_measured_only_after_the_new_process_has_warmed_up(blocks, is_warm):
    follow_up = FollowUp(kind="Surge", rank=1, attempt=1, arrived=mark_of(Samples(at=0, blocks=10)))
    successor = MemberView(rank=1, attempt=2)
    samples = Samples(at=60, blocks=10 + blocks)
    result = check_follow_up(
        follow_up, successor, samples, StragglerHistory(), is_slow=False, stays_slow=False
    )
    assert result.pending.warm == (mark_of(samples) if is_warm else None)


@pytest.mark.parametrize("factor", [1.4, 2.2])
@pytest.mark.parametrize(
    ("workers", "per_node", "slow_ranks", "is_job_wide"),
    [
        pytest.param(8, 4, range(4), False, id="one of two nodes"),
        pytest.param(16, 4, range(7), False, id="two of four nodes"),
        pytest.param(16, 4, range(12), True, id="three of four nodes"),
        pytest.param(16, 4, range(0, 14, 2), True, id="half of each node"),
        pytest.param(16, 4, range(0, 16, 4), False, id="one GPU of each node"),
    ],
)
def test_the_breaker_needs_many_slow_workers_on_many_nodes(
    workers, per_node, slow_ranks, is_job_wide, factor
):
    job = PricedJob(workers, mode="DryRun").slow(*slow_ranks, factor=factor).on_nodes(per_node)
    job.run(1800)
    assert ("StragglersJobWide" in job.reasons(), bool(job.steps)) == (is_job_wide, not is_job_wide)


def test_on_a_cluster_of_one_node_many_slow_workers_open_the_breaker():
    job = PricedJob(8).slow(*range(4), factor=1.4).on_nodes(8)
    job.scene["single_node"] = True
    job.run(100)
    assert "StragglersJobWide" in job.reasons()
