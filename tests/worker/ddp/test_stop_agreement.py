"""A job's agents and ranks agree on one step. Threads play the ranks, and a barrier the all-reduce."""

import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from torch.distributed import HashStore
from waiting import eventually

from backupsync.protocol.wire.ddp_messages import StopAfterStep
from backupsync_worker.ddp.stopping import rank_stop, stop_agreement
from backupsync_worker.ddp.stopping.rank_stop import Activity, RankStop
from backupsync_worker.ddp.stopping.stop_agreement import StopAgreement, agreed_iteration
from backupsync_worker.ddp.stopping.stop_files import Proposal, Request, StopFiles

SIGNAL = signal.SIGWINCH
"""It is ignored by default, so a test can send it to its own process."""
TRAINING = Activity(trains=True, is_idle=False)


@pytest.fixture
def handle():
    """Install a handler for the test."""
    before = signal.getsignal(SIGNAL)
    yield lambda handler: signal.signal(SIGNAL, handler)
    signal.signal(SIGNAL, before)


def workers_in(directory, count, processes=1, store=None):
    store = store or HashStore()
    files = []
    agreements = []
    for worker in range(count):
        (directory / str(worker)).mkdir()
        files.append(StopFiles(directory / str(worker)))
        ranks = range(worker * processes, (worker + 1) * processes)
        agreements.append(StopAgreement(store, files[worker], worker, count, ranks))
    return files, agreements


@pytest.mark.parametrize("seed", range(3))
def test_all_ranks_are_signalled_after_the_same_step(tmp_path, seed):
    files, agreements = workers_in(tmp_path, 3, processes=2)
    all_reduce = threading.Barrier(6, timeout=60)

    def train(rank):
        choose = random.Random(seed * 6 + rank)
        stop = RankStop(files[rank // 2], rank)
        stop.listen(lambda: TRAINING)
        step = 0
        while not files[rank // 2].is_signalled(rank):
            all_reduce.wait()
            time.sleep(choose.choice([0, 0, 0.03]))
            step += 1
            stop.end_step(step)
            if (rank, step) == (0, 2):
                agreements[seed].signal = SIGNAL
        return step

    with ThreadPoolExecutor(6) as pool:
        assert len(set(pool.map(train, range(6)))) == 1


class Ranks:
    """Two workers whose ranks complete a step only when the test lets them."""

    def __init__(self, directory):
        self.store = HashStore()
        self.files, self.agreements = workers_in(directory, 2, store=self.store)
        self.stops = [RankStop(files, rank) for rank, files in enumerate(self.files)]
        self.requested = []
        self.activity = Activity(trains=True, is_idle=True)  # as in a long step
        for stop in self.stops:
            stop.listen(lambda: self.activity, lambda: self.requested.append(1))

    def await_decision(self, number):
        eventually(lambda: all(files.decision(number) for files in self.files))

    def end_step(self, completed):
        """Return which ranks have their signal after this step."""
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(lambda stop: stop.end_step(completed), self.stops))
        return [files.is_signalled(rank) for rank, files in enumerate(self.files)]


@pytest.fixture
def ranks(tmp_path, monkeypatch):
    monkeypatch.setattr(stop_agreement, "OPTIONAL_SIGNAL", SIGNAL)
    ranks = Ranks(tmp_path)
    yield ranks
    for agreement in ranks.agreements:
        agreement.leave(failed=True)


def test_an_optional_stop_begins_only_when_the_step_ends(ranks):
    ranks.files[0].set_optional_stop(StopAfterStep(1, 600))
    ranks.await_decision(0)
    assert [agreement.signal for agreement in ranks.agreements] == [None, None], "no deadline runs yet"
    assert (ranks.requested, [stop.is_requested for stop in ranks.stops]) == ([], [False, False])
    assert ranks.end_step(1) == [True, True]
    assert [agreement.signal for agreement in ranks.agreements] == [SIGNAL, SIGNAL]


@pytest.mark.parametrize("ending", ["timeout", "withdrawal"])
@pytest.mark.parametrize("next_stop", ["optional", "with a deadline"])
def test_a_stop_that_is_called_off_signals_no_rank_and_allows_another(ranks, ending, next_stop):
    ranks.files[0].set_optional_stop(StopAfterStep(1, 0 if ending == "timeout" else 600))
    if ending == "withdrawal":
        ranks.await_decision(0)
        ranks.files[0].set_optional_stop(None)
    eventually(lambda: ranks.files[0].called_off() == 1)
    assert (ranks.end_step(1), ranks.end_step(2), ranks.requested) == ([False, False], [False, False], [])
    if next_stop == "optional":
        ranks.files[0].set_optional_stop(StopAfterStep(2, 600))
    else:
        ranks.activity = TRAINING
        ranks.agreements[1].signal = SIGNAL
    ranks.await_decision(1)
    assert ranks.end_step(3) == [True, True]


@pytest.mark.parametrize("fast_rank", [0, 1])
def test_a_rank_that_waits_for_a_slower_one_goes_on_when_the_stop_is_called_off(ranks, fast_rank):
    ranks.files[0].set_optional_stop(StopAfterStep(1, 600))
    ranks.await_decision(0)
    with ThreadPoolExecutor(1) as pool:
        held = pool.submit(ranks.stops[fast_rank].end_step, 1)
        eventually(lambda: ranks.store.check([f"backupsync/stop/0/reached/{fast_rank}"]))
        assert not held.done()
        ranks.files[0].set_optional_stop(None)
    eventually(lambda: ranks.files[0].called_off() == 1)
    assert not ranks.files[fast_rank].is_signalled(fast_rank)


def test_a_stop_with_a_deadline_confirms_an_optional_one(ranks):
    ranks.files[0].set_optional_stop(StopAfterStep(1, 600))
    ranks.await_decision(0)
    ranks.agreements[1].signal = SIGNAL
    eventually(lambda: ranks.agreements[0].signal)
    assert (ranks.end_step(1), ranks.files[0].called_off()) == ([True, True], 0)


def test_the_highest_proposal_is_taken_if_any_rank_gains_from_waiting():
    assert agreed_iteration([Proposal(7, should_wait=True), Proposal(8)]) == 8
    assert agreed_iteration([Proposal(7), Proposal(8)]) is None


@pytest.mark.parametrize(
    ("completed", "is_idle", "has_handler", "should_wait"),
    [(0, False, False, False), (3, True, False, False), (3, False, False, True), (0, True, True, True)],
    ids=["starting", "hung", "training", "with a handler"],
)
def test_a_script_without_a_handler_is_only_awaited_while_it_trains(
    tmp_path, handle, completed, is_idle, has_handler, should_wait
):
    handle((lambda *_: None) if has_handler else signal.SIG_DFL)
    files = StopFiles(tmp_path)
    stop = RankStop(files, 0)
    stop.end_step(completed)
    files.request(Request(SIGNAL))
    stop.listen(lambda: Activity(trains=True, is_idle=is_idle))
    eventually(lambda: files.proposal(0))
    assert files.proposal(0) == Proposal(completed + 1, should_wait)


def test_a_rank_that_begins_to_load_data_during_a_stop_tells_its_agent(tmp_path):
    files = StopFiles(tmp_path)
    files.request(Request(SIGNAL))
    loads = threading.Event()
    RankStop(files, 0).listen(lambda: Activity(trains=loads.is_set(), is_idle=False))
    assert not eventually(lambda: files.proposal(0)).trains
    loads.set()
    assert eventually(lambda: files.proposal(0).trains)


@pytest.mark.parametrize("failed", [False, True])
def test_a_stop_does_not_wait_for_a_worker_that_has_exited(tmp_path, failed):
    files, agreements = workers_in(tmp_path, 2)
    agreements[1].leave(failed=failed)
    files[0].propose(0, Proposal(5, should_wait=True))
    agreements[0].signal = SIGNAL
    eventually(lambda: agreements[0].is_impossible or files[0].decision())
    assert (agreements[0].is_impossible, files[0].decision()) == ((True, None) if failed else (False, 5))
    agreements[0].leave(failed=True)


def test_a_full_disk_does_not_keep_the_signal_from_the_script(tmp_path):
    files = StopFiles(tmp_path / "missing")
    agreement = StopAgreement(HashStore(), files, 0, 1, [0])
    agreement.signal = SIGNAL
    eventually(lambda: agreement.is_impossible)
    assert files.claim_signal(0)


def stop_at_step_one(directory):
    files = StopFiles(directory)
    stop = RankStop(files, 0)
    files.request(Request(SIGNAL))
    stop.listen(lambda: TRAINING)
    eventually(lambda: files.proposal(0))
    return files, stop


def test_a_rank_is_held_until_the_timer_of_its_handler_has_fired(tmp_path, handle):
    fired = threading.Event()
    handle(lambda *_: threading.Timer(0.3, fired.set).start())
    files, stop = stop_at_step_one(tmp_path)
    files.decide(1)
    stop.end_step(1)
    assert fired.is_set()


def test_a_thread_that_waits_for_the_loop_does_not_hold_it_for_ever(tmp_path, handle, monkeypatch):
    monkeypatch.setattr(rank_stop, "HOLD_SECONDS", 0.1)
    loop_has_ended = threading.Event()
    thread = threading.Thread(target=loop_has_ended.wait)
    handle(lambda *_: thread.start())
    files, stop = stop_at_step_one(tmp_path)
    files.decide(1)
    stop.end_step(1)
    assert thread.is_alive()
    loop_has_ended.set()


def test_a_rank_that_its_agent_has_signalled_goes_on_and_gets_no_second_signal(tmp_path, handle):
    signals = []
    handle(lambda *_: signals.append(1))
    files, stop = stop_at_step_one(tmp_path)
    assert files.claim_signal(0)
    stop.end_step(1)
    files.decide(2)
    stop.end_step(2)
    assert (signals, stop.is_requested) == ([], True)
