"""Who is blamed when the ranks stand still, with given heartbeats and times."""

from types import SimpleNamespace

import pytest
from message_facts import mentions
from msgspec.structs import replace

from backupsync.ddp.hangs import HangDetector
from backupsync.protocol.wire.ddp_messages import Counts, Heartbeat, Position
from backupsync_worker.ddp.measurement import flight_recorder
from backupsync_worker.ddp.measurement.flight_recorder import interpret
from backupsync_worker.ddp.measurement.heartbeat import Stillness, position_of
from backupsync_worker.ddp.measurement.host_times import Progress
from backupsync_worker.runtime.stacks import Frame

BUSY = Position(line="data.py, line 7", stack="in load", started={"0": 8})
WAITS = Position(
    line="train.py, line 9",
    stack="in backward",
    collective="all_reduce",
    group="0",
    number=9,
    started={"0": 9},
)
BARRIER = replace(WAITS, collective="barrier", line="train.py, line 20")
AGENT_ONLY, SILENT = "only its agent is heard", "nothing is heard"


class Job:
    def __init__(self, ranks, processes=1):
        self.detector, self.now, self.processes = HangDetector(ranks, processes, 10), 0, processes
        self.counts = [None] * ranks
        self.run(1, [None] * ranks)

    def run(self, seconds, states, trains=False):
        for _ in range(seconds):
            self.now += 1
            for rank, state in enumerate(states):
                if state != SILENT:
                    self.detector.on_agent(rank // self.processes, self.now)
                if not isinstance(state, str):
                    beat = Heartbeat(f"n{rank}", self.now * trains, state, self.counts[rank])
                    self.detector.on_heartbeat(rank, beat, self.now)
        return self.detector.check_standstill()


def unrecorded(started, collective=""):
    return Position(recorded=False, started={"0": started}, collective=collective)


@pytest.mark.parametrize(
    ("states", "cause", "ranks"),
    [
        ([WAITS, BUSY, WAITS], "Stuck", (1,)),
        ([BUSY, BUSY, WAITS], "Stuck", (0, 1)),
        ([WAITS, replace(BUSY, in_loader=True)], "DataLoader", (1,)),
        ([replace(BUSY, out_of_data=True), WAITS], "Stuck", (0,)),  # it evaluates after an epoch
        ([WAITS, replace(BARRIER, out_of_data=True)], "OutOfData", (1,)),
        ([WAITS, *[replace(BARRIER, out_of_data=True)] * 2], "OutOfData", (1, 2)),
        ([WAITS, BARRIER, WAITS], "Mismatch", (1,)),
        ([WAITS, BARRIER], "Mismatch", ()),
        ([WAITS, WAITS, replace(BARRIER, number=10)], "Unknown", ()),  # the network failed in a collective
        ([WAITS, AGENT_ONLY], "Unresponsive", (1,)),
        ([WAITS, SILENT, WAITS], "Silent", (1,)),
        ([BUSY, SILENT, WAITS], "Stuck", (0,)),  # rank 1 may only have lost the aggregator
        ([WAITS, BUSY, replace(BUSY, started={"another group": 1})], "Stuck", (1,)),
        ([Position(collective="init_process_group"), Position()], "Stuck", (1,)),
        ([unrecorded(9), unrecorded(8)], "Stuck", (1,)),
        ([unrecorded(9), unrecorded(9, "barrier")], "Unknown", ()),
        ([unrecorded(9), replace(unrecorded(9, "barrier"), out_of_data=True, line="end")], "OutOfData", (1,)),
        (
            [
                *[replace(WAITS, started={"0": 9, "1": 0})] * 2,
                replace(BARRIER, group="1", started={"0": 8, "1": 1}),
            ],
            "Mismatch",
            (2,),
        ),
        ([unrecorded(9), SILENT], "Silent", (1,)),
        ([WAITS, replace(BARRIER, exception="MemoryError")], "Mismatch", (1,)),
        ([replace(WAITS, gpu_phase="all_reduce"), replace(WAITS, gpu_phase="forward")], "StuckGpu", (1,)),
        ([replace(WAITS, gpu_phase="waiting"), replace(BUSY, gpu_phase="backward")], "StuckGpu", (1,)),
        ([replace(WAITS, gpu_phase="all_reduce")] * 2, "Unknown", ()),
        ([replace(WAITS, gpu_phase="backward"), replace(WAITS, gpu_phase="forward")], "Unknown", ()),
    ],
)
def test_the_missing_ranks_and_the_cause(states, cause, ranks):
    hang = Job(len(states)).run(15, states)
    assert (hang.cause, hang.ranks) == (cause, ranks)


def test_the_message_has_both_places_and_equal_stacks_are_grouped():
    job = Job(4, processes=2)
    hang = job.run(61, [WAITS, WAITS, WAITS, BUSY])
    assert hang.workers == (1,)
    assert mentions(hang.message, "rank 3", "n3", "data.py, line 7", "ranks 0-2", "all_reduce", "line 9")
    assert job.detector.stacks().splitlines()[1::2] == ["in load", "in backward"]


@pytest.mark.parametrize(
    ("seconds", "state", "iteration", "reported"),
    [(59, BUSY, 1, False), (60, BUSY, 1, True), (290, BUSY, 30, False), (11, SILENT, 30, True)],
)
def test_a_hang_takes_a_minute_and_ten_iterations_unless_a_worker_is_silent(
    seconds, state, iteration, reported
):
    job = Job(2)
    assert job.detector.is_hang(job.run(seconds, [WAITS, state]), iteration) == reported


def test_a_standstill_begins_after_seven_seconds():
    job = Job(2)
    assert job.run(6, [WAITS, BUSY]) is None
    assert job.run(1, [WAITS, BUSY]).seconds == 7


def test_a_rank_does_not_respond_after_six_seconds_without_a_heartbeat():
    job = Job(2)
    job.run(10, [WAITS, BUSY])
    assert job.run(5, [WAITS, AGENT_ONLY]).cause == "Stuck"
    assert job.run(1, [WAITS, AGENT_ONLY]).cause == "Unresponsive"


@pytest.mark.parametrize(("timeout", "pauses"), [(10, 5), (3, 2)])
def test_a_pause_of_the_aggregator_counts_two_seconds_or_half_of_the_timeout(timeout, pauses):
    detector = HangDetector(2, 1, timeout)
    detector.on_agent(1, 0)
    for pause in range(1, pauses + 1):
        assert not detector.silent_workers()
        detector.on_agent(0, 600 * pause)
    assert detector.silent_workers() == {1: timeout}


@pytest.mark.parametrize("after_timeout", [None, Position(recorded=False)], ids=["moves", "has no group"])
def test_without_the_flight_recorder_a_hang_outlasts_the_timeout_of_the_waiting_rank(after_timeout):
    job = Job(2)
    job.run(15, [unrecorded(9), unrecorded(8)])
    hang = job.run(1, [after_timeout, unrecorded(8)])
    assert (hang.cause, hang.ranks) == ("Stuck", (1,))


def test_the_report_of_a_large_job_is_bounded():
    stuck = [replace(BUSY, line=f"line {rank}", stack=f"in {rank}") for rank in range(20)]
    job = Job(21)
    hang = job.run(15, [*stuck, WAITS])
    assert hang.ranks == hang.workers == tuple(range(16))
    assert hang.message.count("own code") == 4
    assert job.detector.stacks().count("stack of") == 8
    long_lines = [replace(BUSY, line=f"{rank}" * 250) for rank in range(4)]
    assert len(Job(5).run(15, [*long_lines, WAITS]).message) == 1000


def test_nothing_hangs_while_nobody_waits_or_training_goes_on():
    assert Job(2).run(600, [BUSY, BUSY]) is None
    assert (job := Job(2)).run(600, [None, SILENT], trains=True) is None
    assert list(job.detector.silent_workers()) == [1]


def test_all_ranks_can_wait_for_their_loaders_once_they_have_trained():
    job, loading = Job(2), replace(BUSY, in_loader=True)
    assert job.run(600, [loading, loading]) is None
    job.detector.on_progress(trained=True)
    assert job.run(600, [loading, BUSY]) is None
    hang = job.run(60, [loading, loading])
    assert (hang.cause, hang.ranks, job.detector.is_hang(hang, 1)) == ("DataLoader", (0, 1), True)
    assert mentions(hang.message, "ranks 0, 1", "data loader", "data.py, line 7", "1 min")


def test_the_time_counts_from_when_the_first_rank_waits():
    job = Job(2)
    job.run(100, [Position(), Position()])
    assert job.run(8, [Position(collective="init_process_group"), Position()]).seconds == 8


def test_an_aggregator_that_heard_nobody_does_not_blame_the_last_to_reconnect():
    job = Job(2)
    job.run(600, [SILENT, SILENT])
    assert job.run(2, [WAITS, SILENT]) is None
    assert not job.detector.silent_workers()


def test_a_rank_that_times_out_and_exits_is_not_blamed():
    job = Job(2)
    job.run(20, [WAITS, BUSY])
    assert job.run(5, [BUSY, BUSY]).ranks == (1,)  # in its exception handler
    job.detector.on_exit(0)
    job.detector.on_agent_exit(0)
    assert job.run(30, [SILENT, BUSY]).ranks == (1,)
    assert not job.detector.silent_workers()


def test_a_rank_that_has_left_is_named():
    (job := Job(2)).detector.on_exit(1)
    hang = job.run(10, [WAITS, AGENT_ONLY])
    assert (hang.cause, hang.ranks) == ("Exited", (1,))


def test_a_deep_stack_is_bounded_and_keeps_the_users_line():
    found = position_of(
        [Frame("/home/me/train.py", 3, "main"), *[Frame("/site-packages/a.py", 1, "call")] * 900]
    )
    assert mentions(found.stack, "train.py", "line 3")
    assert len(position_of([Frame("/home/\udcff" + "x" * 900, 1, "f")] * 900).stack.encode()) <= 4096


@pytest.mark.parametrize(("last", "other"), [(None, unrecorded(9)), (WAITS, WAITS), (BUSY, WAITS)])
def test_a_dead_node_stays_silent_after_its_connection_has_timed_out(last, other):
    job = Job(2)
    job.run(1, [last, None])
    job.run(12, [SILENT, other])
    job.detector.on_exit(0)
    hang = job.run(20, [SILENT, other])
    assert (hang.cause, hang.ranks) == ("Silent", (0,))


@pytest.mark.parametrize("place", [BARRIER, BUSY, replace(BARRIER, out_of_data=True)])
def test_an_exception_that_a_rank_is_handling_is_shown_without_a_remedy(place):
    hang = Job(3).run(15, [WAITS, replace(place, exception="MemoryError from train.py, line 12"), WAITS])
    assert (hang.ranks, hang.remedy) == ((1,), "")
    assert mentions(hang.message, "rank 1", "MemoryError", "line 12")


def test_a_rank_that_left_out_a_backward_pass_is_not_out_of_data():
    job = Job(3)
    for iteration in range(19):
        job.detector.on_iteration(iteration, [iteration + 1, iteration + 1 + (iteration >= 7), iteration + 1])
    job.counts = [Counts(batches=20, backward_passes=passes) for passes in (20, 19, 20)]
    hang = job.run(15, [WAITS, replace(BARRIER, out_of_data=True), WAITS])
    assert (hang.cause, hang.ranks, hang.remedy) == ("Mismatch", (1,), "")
    assert hang.message.split("; ")[2:] == [
        "rank 1 has fetched 20 batches and begun 19 backward passes",
        "ranks 0, 2 have fetched 20 batches and begun 20 backward passes",
        "these counts began to differ in iteration 7",
    ]


def test_a_rank_is_out_of_data_if_only_its_own_counts_are_known():
    job = Job(2)
    job.counts = [None, Counts(batches=19, backward_passes=19)]
    assert job.run(15, [WAITS, replace(BARRIER, out_of_data=True)]).cause == "OutOfData"


def test_ranks_in_different_groups_are_no_mismatch_unless_each_waits_for_the_other():
    ahead = replace(WAITS, started={"0": 9, "1": 1})
    behind = replace(BARRIER, group="1", started={"0": 8, "1": 1})
    assert Job(2).run(15, [ahead, behind]).cause == "Unknown"


def test_a_rank_with_fewer_batches_is_out_of_data():
    job = Job(2)
    job.counts = [Counts(batches=20, backward_passes=20), Counts(batches=19, backward_passes=19)]
    hang = job.run(15, [WAITS, replace(BARRIER, out_of_data=True)])
    assert hang.cause == "OutOfData"
    assert mentions(hang.message, "19 batches", "20 batches")
    assert mentions(hang.remedy, "same number of batches")


@pytest.mark.parametrize(
    ("history", "has_remedy"),
    [([[1, 1], [2, 3]], False), ([[1, 2], [3, 3]], True), ([[1, 0], [2, 0]], True)],
    ids=["a batch was left out", "the counts are equal again", "a pipeline"],
)
def test_a_mismatch_has_no_remedy_if_the_ranks_had_already_drifted_apart(history, has_remedy):
    job = Job(2)
    for iteration, batches in enumerate(history):
        job.detector.on_iteration(iteration, batches)
    assert bool(job.run(15, [WAITS, BARRIER]).remedy) == has_remedy


def test_a_rank_that_has_left_early_gets_its_counts_and_no_guess():
    job = Job(2)
    job.counts = [Counts(backward_passes=20), Counts(backward_passes=19)]
    job.run(1, [None, None])
    job.detector.on_exit(1)
    hang = job.run(10, [WAITS, AGENT_ONLY])
    assert mentions(hang.message, "rank 1 has begun 19 backward passes")
    assert "batches" not in hang.message + hang.remedy


@pytest.mark.parametrize(
    ("passes", "finished", "is_early"),
    [((19, 18), {1}, True), ((19, 18), {0}, False), ((19, 18), {0, 1}, False), ((19, 19), {1}, False)],
)
def test_a_rank_has_finished_early_if_another_has_not_and_is_ahead(passes, finished, is_early):
    job = Job(2)
    job.counts = [Counts(backward_passes=count) for count in passes]
    job.run(1, [None, None])
    described = job.detector.describe_early_finish(finished)
    assert mentions(described, "finished in rank 1", "18 backward passes") == is_early == bool(described)


def test_counts_are_left_out_while_a_rank_is_merely_in_its_step():
    job = Job(2)
    job.counts = [Counts(batches=9, backward_passes=9), Counts(batches=8, backward_passes=8)]
    assert "backward passes" not in job.run(15, [WAITS, replace(BUSY, in_loader=True)]).message


def test_ranks_in_one_collective_get_the_limit_of_the_report_and_no_remedy():
    hang = Job(2).run(15, [WAITS, WAITS])
    assert mentions(hang.message, "no rank is missing", "cannot tell", "network", "GPU")
    assert hang.remedy == ""


def test_ranks_that_create_different_groups_get_their_lines_and_no_remedy():
    states = [Position(collective="new_group", line=f"train.py, line {line}") for line in (10, 10, 11)]
    hang = Job(3).run(15, states)
    assert mentions(hang.message, "different places", "ranks 0, 1", "line 10", "rank 2", "line 11")
    assert (hang.ranks, hang.remedy) == ((), "")


def test_ranks_that_have_created_different_numbers_of_groups_get_these_numbers():
    job = Job(3)
    job.counts = [Counts(process_groups=groups) for groups in (3, 3, 2)]
    hang = job.run(15, [Position(collective="new_group", line="train.py, line 11")] * 3)
    assert hang.message.split("; ")[2:] == [
        "rank 2 has begun to create 2 process groups",
        "ranks 0, 1 have begun to create 3 process groups",
    ]


def test_a_rank_that_has_just_begun_to_wait_ends_the_note():
    job = Job(2)
    job.run(100, [still(90), still(90)])
    assert job.run(1, [replace(WAITS, still_seconds=91), still(91)]) is None
    assert job.detector.note(1) is None


def still(seconds, line="train.py, line 16"):
    return replace(BUSY, line=line, still_seconds=seconds)


@pytest.mark.parametrize(
    ("states", "iteration_seconds", "noted"),
    [
        ([still(60), still(60, "train.py, line 3")], 1, True),
        ([still(600), still(59)], 1, False),
        ([still(600), None], 1, False),
        ([still(290), still(290)], 30, False),
        ([BUSY, BUSY], 1, False),  # they do not say whether they move
        ([still(600), AGENT_ONLY], 1, True),
    ],
)
def test_ranks_that_do_not_move_get_a_note_and_are_no_hang(states, iteration_seconds, noted):
    job = Job(2)
    assert job.run(600, states) is None
    assert bool(job.detector.note(iteration_seconds)) == noted


def test_the_note_has_the_line_of_each_rank_also_at_exit():
    job = Job(4)
    job.detector.on_exit(0)
    job.run(100, [AGENT_ONLY, still(90), still(90), still(80, "save.py, line 2")])
    assert job.detector.note(1).message.split("; ") == [
        "no rank has moved for 1 min 20 s: ranks 1, 2 on nodes n1, n2 are at train.py, line 16",
        "rank 0 on node n0 is no longer running the script",
        "rank 3 on node n3 is at save.py, line 2",
        "this is normal during a long download, compilation, evaluation or save",
    ]


def test_ranks_that_wait_for_the_forkserver_are_told_of_the_guard_for_main():
    stack = 'File "/lib/multiprocessing/forkserver.py", line 118, in connect_to_new_process'
    job = Job(2)
    job.run(100, 2 * [replace(still(90), stack=stack)])
    message = job.detector.note(1).message
    assert 'if __name__ == "__main__":' in message
    assert "normal" not in message


def test_a_finished_rank_is_in_the_note_until_its_process_ends():
    job = Job(2)
    for rank in range(2):
        job.detector.on_exit(rank)
    for _ in range(70):
        job.run(1, [AGENT_ONLY, AGENT_ONLY])
        job.detector.on_heartbeat_at_exit(1, Heartbeat(position=still(65)), job.now)
    assert mentions(job.detector.note(1).message, "rank 1", "exiting", "train.py, line 16")
    assert job.run(10, [AGENT_ONLY, AGENT_ONLY]) is None
    assert job.detector.note(1) is None


def test_there_is_no_note_before_all_ranks_have_started_or_after_all_have_ended():
    detector = HangDetector(2, 1, 10)
    for now in range(600):
        detector.on_heartbeat(0, Heartbeat("n", 0, still(now)), now)
    assert detector.note(1) is None
    detector.on_exit(0)
    detector.on_exit(1)
    assert detector.note(1) is None


@pytest.mark.parametrize(
    ("looks", "seconds"),
    [
        ([(0, 0, "a"), (1, 0, "a"), (2, 0, "a")], 2),
        ([(0, 0, "a"), (1, 0, "b"), (2, 0, "a"), (3, 0, "b")], 2),
        ([(0, 0, "a"), (1, 0, "a"), (2, 0, "b")], 0),
        ([(0, 0, "a"), (1, 0, "a"), (2, 1, "a")], 0),
        ([(0, 0, "a"), (600, 0, "a")], 2),
    ],
    ids=["one line", "a polling loop", "a new line", "a new batch", "a paused process"],
)
def test_a_rank_stands_still_while_it_only_repeats_its_lines(looks, seconds):
    stillness = Stillness()
    for now, work, line in looks:
        stillness.update(now, work, line)
    assert stillness.seconds == seconds


def test_only_batches_that_are_trained_on_are_counted():
    progress = Progress()
    training, validation = [], []
    for datasets in ([training], [training, training], [validation] * 5 + [training], []):
        for dataset in datasets:
            progress.count_batch(dataset)
        progress.count_backward()
    assert progress.counts() == Counts(batches=4, backward_passes=4)


def entry(name, *, finished=False, group="0"):
    return {
        "profiling_name": name,
        "process_group": (group, ""),
        "collective_seq_id": 1,
        "is_p2p": "recv" in name,
        "retired": finished,
        "state": "scheduled",
    }


@pytest.mark.parametrize(
    ("entries", "waits_in_call", "awaited"),
    [
        ([entry("nccl:recv 0<-1"), entry("nccl:coalesced", finished=True)], False, None),
        ([entry("nccl:recv 0<-1"), entry("nccl:coalesced")], False, "recv 0<-1"),
        ([entry("nccl:barrier"), entry("nccl:reduce", finished=True, group="1")], False, "barrier"),
        ([entry("nccl2:barrier"), entry("gloo:reduce", finished=True)], False, "barrier"),
        ([entry("gloo:barrier"), entry("gloo:reduce", finished=True)], False, "barrier"),
        ([entry("gloo:recv 0<-1")], False, None),
        ([entry("gloo:recv 0<-1")], True, "recv 0<-1"),
        ([entry("gloo:recv 0<-1"), entry("gloo:barrier")], True, "barrier"),
    ],
)
def test_the_entry_of_the_flight_recorder_that_a_rank_waits_for(entries, waits_in_call, awaited):
    found = interpret(entries, {}, records_gloo=True).awaited(waits_in_call=waits_in_call)
    assert (found and found.name) == awaited


@pytest.mark.parametrize(
    ("entries", "started", "complete", "disabled"),
    [
        ([entry("gloo:barrier")], {"gloo": 1, "nccl2": 9}, False, True),
        ([], {"nccl": 1}, False, False),
        ([], {"gloo": 2}, False, True),
        ([entry("nccl:barrier")], {"nccl": 1, "gloo": 9}, True, False),
        ([entry("gloo:barrier")], {"gloo": 1, "nccl": 0}, True, False),
    ],
    ids=["one of two backends", "NCCL is connecting", "off", "Gloo has only sent", "an unused backend"],
)
def test_whether_the_flight_recorder_works_is_decided_for_each_backend(entries, started, complete, disabled):
    recording = interpret(entries, started, records_gloo=True)
    assert (recording.complete, recording.disabled) == (complete, disabled)


def test_an_unfinished_entry_is_read_again_although_the_status_has_not_changed(monkeypatch):
    barrier = entry("gloo:barrier")
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(flight_recorder, "time", clock)
    monkeypatch.setattr(flight_recorder, "_started_by_backend", lambda: {"gloo": 1})
    monkeypatch.setattr(flight_recorder, "_readers", dict)
    monkeypatch.setattr(flight_recorder, "_dumps", lambda entries: [("gloo", {"entries": [dict(barrier)]})])
    recorder = flight_recorder.FlightRecorder()
    unfinished = []
    for now in (100, 101, 102):  # noqa: B007
        unfinished.append(len(recorder.read(progress=1).entries))
        barrier["retired"] = True
    assert unfinished == [1, 1, 0]
