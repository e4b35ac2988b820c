"""Which of a script's threads are reported as busy. The threads are real, but their CPU times are given."""

import threading
import time
from collections import defaultdict
from types import SimpleNamespace

import pytest
from torch.utils.data._utils import pin_memory

from backupsync.analysis.busy_threads import BUSY_SHARE
from backupsync.protocol.wire.messages import MAX_THREADS
from backupsync_worker.telemetry import script_threads
from backupsync_worker.telemetry.script_threads import INTERVAL_SECONDS, ScriptThreads

WAIT = "def wait(started, ended): started.set(); ended.wait()"


class Process:
    """Starts threads, and lets time pass."""

    def __init__(self):
        self.now = 0.0
        self.shares = {}
        self.cpu_seconds = defaultdict(float)
        self.gil_holders = {}
        """The CPU seconds that threads use while a probe waits for the GIL."""
        self.probes = 0
        self.ended = threading.Event()
        self.meter = ScriptThreads(lambda: self.now)

    def start(self, share, module="__main__", name=None):
        scope = {"__name__": module}
        exec(compile(WAIT, "/project/train.py", "exec"), scope)
        started = threading.Event()
        thread = threading.Thread(target=scope["wait"], args=(started, self.ended), name=name)
        thread.start()
        started.wait()
        self.shares[thread] = share
        return thread

    def measure(self, seconds=INTERVAL_SECONDS, training_thread=None):
        self.now += seconds
        for thread, share in self.shares.items():
            self.cpu_seconds[thread] += share * seconds
        return [load.share for load in self.meter.loads(training_thread)]

    def read_clocks(self, threads):
        return {thread: self.cpu_seconds[thread] for thread in threads}

    def probe(self):
        self.probes += 1
        for thread, seconds in self.gil_holders.items():
            self.cpu_seconds[thread] += seconds
        return bool(self.gil_holders)


@pytest.fixture
def process(monkeypatch):
    process = Process()
    monkeypatch.setattr(script_threads, "_cpu_seconds", process.read_clocks)
    monkeypatch.setattr(script_threads, "_is_gil_held", process.probe)
    process.measure()
    yield process
    process.ended.set()


def test_threads_that_are_not_idle_are_reported_with_their_lines_the_busiest_first(process):
    for share in (0.03, 0.01, 1.01):
        process.start(share)
    assert process.measure(0.25) == []
    assert process.measure(0.25) == [1, 0.03]
    assert process.meter.loads()[0].line == "train.py, line 1"


def test_no_more_threads_are_reported_than_the_protocol_allows(process):
    for _ in range(MAX_THREADS + 1):
        process.start(0.5)
    assert len(process.measure()) == MAX_THREADS


def test_sleeping_threads_and_those_that_work_for_training_cause_no_probe(process):
    process.start(0)
    for module in (pin_memory.__name__, "multiprocessing.queues", script_threads.__name__):
        process.start(1, module)
    process.start(1, "concurrent.futures.thread", name="backupsync-loader_0")
    assert process.measure(training_thread=process.start(1).ident) == []
    assert process.probes == 0


def test_a_thread_without_cpu_time_is_busy_while_it_holds_the_gil_in_most_probes(process):
    process.gil_holders = {process.start(0.001): 1e-5}
    assert [process.measure(), process.measure()] == [[], [BUSY_SHARE]]
    process.gil_holders = {}
    assert [process.measure(), process.measure()] == [[BUSY_SHARE], []]


def test_a_polling_thread_is_not_blamed_when_a_loader_holds_the_gil(process):
    process.gil_holders = {process.start(0.001): 1e-5, process.start(1, pin_memory.__name__): 0.004}
    assert [process.measure(), process.measure()] == [[], []]


def test_waiting_for_a_cpu_is_not_taken_for_waiting_for_the_gil(monkeypatch):
    clock = SimpleNamespace(monotonic=iter([0.0, 1.0]).__next__, sleep=lambda _: None)
    monkeypatch.setattr(script_threads, "time", clock)
    assert not script_threads._is_gil_held()


def test_the_cpu_clock_is_that_of_the_thread():
    thread = threading.current_thread()
    assert time.thread_time() <= script_threads._cpu_seconds([thread])[thread] <= time.thread_time()
