"""Selecting logs, and following them across pod replacements."""

import threading

import pytest
from message_facts import mentions

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.runtime.working_directory import NEW_ATTEMPT
from backupsync_client.cluster import Invalid, NotFound
from backupsync_client.cluster import logs as logs_module
from backupsync_client.cluster.logs import Selection, pods_to_follow, select_pods

from .cluster_objects import JOB, job_object, pod_object, pod_path

T = "2026-01-02T03:04:0{}.{:09d}Z"


def moment(second, nano=0):
    return T.format(second, nano)


def pods(*triples):
    return [(ReplicaId(*triple), {"metadata": {}}) for triple in sorted(triples)]


THREE = pods(("aggregator", 0, 1), ("worker", 0, 1), ("worker", 0, 3), ("worker", 1, 1))


def ids(items):
    return [(r.role, r.rank, r.attempt) for r, _ in items]


def test_the_newest_attempt_of_each_rank_is_read():
    assert ids(select_pods(THREE, Selection())) == [("aggregator", 0, 1), ("worker", 0, 3), ("worker", 1, 1)]
    assert ids(select_pods(THREE, Selection(role="worker", rank=0))) == [("worker", 0, 3)]
    assert ids(select_pods(THREE, Selection(role="aggregator"))) == [("aggregator", 0, 1)]


def test_another_attempt_is_read_on_request():
    assert ids(select_pods(THREE, Selection(role="worker", rank=0, previous=True))) == [("worker", 0, 1)]
    assert ids(select_pods(THREE, Selection(role="worker", rank=1, previous=True))) == []
    assert ids(select_pods(THREE, Selection(role="worker", attempt=1))) == [
        ("worker", 0, 1),
        ("worker", 1, 1),
    ]


def test_following_starts_at_the_latest_attempt_and_picks_up_later_ones():
    worker = Selection(role="worker")
    assert ids(pods_to_follow(THREE, worker, {})) == [("worker", 0, 3), ("worker", 1, 1)]
    read = {("worker", 0): 3, ("worker", 1): 1}
    assert pods_to_follow(THREE, worker, read) == []
    later = pods(("worker", 0, 3), ("worker", 0, 4), ("worker", 0, 5), ("worker", 2, 1))
    assert ids(pods_to_follow(later, worker, read)) == [("worker", 2, 1), ("worker", 0, 4), ("worker", 0, 5)]
    assert pods_to_follow(later, Selection(role="worker", rank=0, attempt=3), read) == []


def texts(lines):
    return [line.text for line in lines]


def test_logs_of_all_pods_are_merged_by_time(client, fake):
    fake.put(JOB, job_object("Running"))
    for rank in (0, 1):
        fake.put(pod_path(rank=rank), pod_object(rank=rank))
    fake.write(pod_path(rank=0), moment(1), "a")
    fake.write(pod_path(rank=0), moment(3), "c c")
    fake.write(pod_path(rank=1), moment(2), "b")
    lines = list(client.logs("digits"))
    assert texts(lines) == ["a", "b", "c c"]
    assert (lines[1].pod, lines[1].rank, lines[1].attempt) == ("digits-worker-1-1", 1, 1)
    query = fake.asked("GET", "/log")[0].query
    assert query == {"container": "worker", "timestamps": "true"}


def test_a_missing_log_is_reported_with_the_logs_that_exist(client, fake):
    fake.put(JOB, job_object("Running"))
    fake.put(pod_path(rank=0), pod_object(rank=0))
    fake.put(pod_path(rank=1), pod_object(rank=1, state="waiting"))
    with pytest.raises(NotFound) as raised:
        list(client.logs("digits", rank=1))
    assert mentions(str(raised.value), "digits-worker-1-1", "Pending", "digits-worker-0-1", "--follow")
    with pytest.raises(NotFound, match=r"worker 7.*no such pod"):
        list(client.logs("digits", rank=7))
    with pytest.raises(NotFound, match="the previous attempt of worker 0"):
        list(client.logs("digits", rank=0, previous=True))


class Following(threading.Thread):
    """Follows in a thread of its own."""

    def __init__(self, client, **options):
        super().__init__(daemon=True)
        self.lines, self.error = [], None
        self._client, self._options = client, options
        self._changed = threading.Condition()
        self.start()

    def run(self):
        try:
            for line in self._client.logs("digits", follow=True, **self._options):
                with self._changed:
                    self.lines.append(line.text)
                    self._changed.notify_all()
        except Exception as error:
            self.error = error
        with self._changed:
            self._changed.notify_all()

    def until(self, *texts):
        with self._changed:
            over = lambda: len(self.lines) >= len(texts) or self.error  # noqa: E731 -- a predicate
            assert self._changed.wait_for(over, 60), self.lines
        assert self.lines == list(texts), self.error

    def end(self):
        self.join(60)
        assert not self.is_alive()
        if self.error:
            raise self.error
        return self.lines


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(logs_module, "_POLL_SECONDS", 0.05)


def test_following_starts_before_the_pod_and_continues_with_its_successor(client, fake):
    fake.put(JOB, job_object("Pending"))
    with fake.waiting_for("GET", "/pods"):
        following = Following(client, rank=0)
    fake.put(pod_path(), pod_object(state="waiting"))
    with fake.waiting_for("GET", "/pods"):
        pass
    fake.put(pod_path(), pod_object(state="running"))
    fake.write(pod_path(), moment(1), "first")
    following.until("first")
    fake.end_log(pod_path())
    fake.put(pod_path(), pod_object(state="terminated"))
    fake.put(pod_path(attempt=2), pod_object(attempt=2, state="running"))
    fake.write(pod_path(attempt=2), moment(2), "second")
    following.until("first", "second")
    fake.end_log(pod_path(attempt=2))
    fake.put(pod_path(attempt=2), pod_object(attempt=2, state="terminated"))
    fake.put(JOB, job_object("Succeeded"))
    assert following.end() == ["first", "second"]


def test_a_cut_connection_neither_loses_nor_repeats_a_line(client, fake):
    fake.put(JOB, job_object("Running"))
    fake.put(pod_path(), pod_object())
    fake.write(pod_path(), moment(1, 1), "a")
    fake.write(pod_path(), moment(1, 2), "b")
    following = Following(client, rank=0)
    following.until("a", "b")
    with fake.waiting_for("GET", "/log"):
        fake.cut()
    fake.write(pod_path(), moment(1, 3), "c")
    following.until("a", "b", "c")
    fake.end_log(pod_path())
    fake.put(pod_path(), pod_object(state="terminated"))
    fake.put(JOB, job_object("Failed"))
    assert following.end() == ["a", "b", "c"]
    assert fake.asked("GET", "/log")[-1].query["sinceTime"] >= moment(1, 2)


def test_following_ends_with_the_job_regardless_of_its_pods(client, fake):
    fake.put(JOB, job_object("Running"))
    fake.put(pod_path(), pod_object(state="waiting"))
    following = Following(client)
    with fake.waiting_for("GET", "/pods"):
        pass
    fake.remove(pod_path())
    fake.remove(JOB)
    assert following.end() == []


def test_following_one_attempt_ends_with_that_attempt(client, fake):
    fake.put(JOB, job_object("Running"))
    fake.put(pod_path(), pod_object(state="terminated"))
    fake.write(pod_path(), moment(1), "last words")
    fake.end_log(pod_path())
    assert Following(client, rank=0, attempt=1).end() == ["last words"]


def test_too_many_pods_are_read_in_turn_and_cannot_be_followed(client, fake, monkeypatch):
    monkeypatch.setattr(logs_module, "MAX_FOLLOWED", 2)
    fake.put(JOB, job_object("Running"))
    for rank in (0, 1, 2):
        fake.put(pod_path(rank=rank), pod_object(rank=rank))
        fake.write(pod_path(rank=rank), moment(9 - rank), f"first of {rank}")
        fake.write(pod_path(rank=rank), moment(9, 1), f"last of {rank}")
    lines = texts(client.logs("digits"))
    assert lines == [f"{which} of {rank}" for rank in (0, 1, 2) for which in ("first", "last")]
    with pytest.raises(Invalid, match=r"2 pods.*--rank"):
        Following(client).end()


@pytest.mark.parametrize("follow", [False, True])
def test_a_pod_that_never_started_shows_the_log_of_its_init_container(client, fake, follow):
    fake.put(JOB, job_object("Failed"))
    pod = pod_object(state="waiting")
    inits = [{"name": name, "state": {"terminated": {"exitCode": 3}}} for name in ("proxy", "fetch")]
    pod["status"] |= {"phase": "Failed", "initContainerStatuses": inits}
    fake.put(pod_path(), pod)
    fake.write(pod_path(), moment(1), "bucket not found")
    (line,) = client.logs("digits", rank=0, follow=follow)
    assert (line.init_container, line.text) == ("fetch", "bucket not found")
    assert fake.asked("GET", "/log")[0].query["container"] == "fetch"


@pytest.fixture
def restarted_in_place(fake):
    """A DDP job in attempt 3. Worker 0 has run all three in one pod, and has a replacement that waits."""
    job = job_object("Running", ranks=[{"rank": 0, "attempt": 3, "pod": "digits-worker-0-1"}])
    job["spec"] |= {"program": {"script": "train.py", "ddp": True}, "training": {}}
    fake.put(JOB, job)
    for attempt in (1, 4):
        fake.put(pod_path(attempt=attempt), pod_object(attempt=attempt))
    fake.write(pod_path(attempt=4), moment(9), "waiting")
    for second, text in enumerate(["one", NEW_ATTEMPT % 2, "two", NEW_ATTEMPT % 3, "three"]):
        fake.write(pod_path(), moment(second), text)


@pytest.mark.usefixtures("restarted_in_place")
@pytest.mark.parametrize("source", [{}, {"rank": 0}])
@pytest.mark.parametrize(
    ("selection", "attempt", "expected"),
    [
        ({}, 3, [NEW_ATTEMPT % 3, "three"]),
        ({"attempt": 3}, 3, [NEW_ATTEMPT % 3, "three"]),
        ({"previous": True}, 2, [NEW_ATTEMPT % 2, "two"]),
        ({"attempt": 1}, 1, ["one"]),
    ],
)
def test_the_attempts_in_one_pod_are_read_separately(client, source, selection, attempt, expected):
    lines = list(client.logs("digits", **source, **selection))
    assert (texts(lines), {line.attempt for line in lines}) == (expected, {attempt})


@pytest.mark.usefixtures("restarted_in_place")
@pytest.mark.parametrize("source", [{}, {"rank": 0}])
def test_the_previous_attempt_is_the_last_that_ran_if_a_restart_has_skipped_a_number(client, fake, source):
    job = job_object("Running", ranks=[{"rank": 0, "attempt": 5, "pod": "digits-worker-0-1"}])
    job["spec"] |= {"program": {"script": "train.py", "ddp": True}, "training": {}}
    fake.put(JOB, job)
    fake.remove(pod_path(attempt=4))
    fake.write(pod_path(), moment(6), NEW_ATTEMPT % 5)
    assert texts(client.logs("digits", **source, previous=True)) == [NEW_ATTEMPT % 3, "three"]


@pytest.mark.usefixtures("restarted_in_place")
def test_following_begins_with_the_latest_attempt_of_a_pod_and_goes_on_with_the_next(client, fake):
    following = Following(client, rank=0)
    following.until(NEW_ATTEMPT % 3, "three")
    fake.write(pod_path(), moment(6), NEW_ATTEMPT % 4)
    following.until(NEW_ATTEMPT % 3, "three", NEW_ATTEMPT % 4)
    for attempt in (1, 4):
        fake.end_log(pod_path(attempt=attempt))
        fake.put(pod_path(attempt=attempt), pod_object(attempt=attempt, state="terminated"))
    fake.put(JOB, job_object("Succeeded"))
    following.end()


@pytest.mark.usefixtures("restarted_in_place")
def test_following_one_attempt_ends_with_it(client):
    assert Following(client, rank=0, attempt=2).end() == [NEW_ATTEMPT % 2, "two"]
