"""The share of a suite that runs for a commit."""

import hashlib
import subprocess

import pytest

from support.shards import RECENT_COMMITS, Sampling, recently_changed_files

SAMPLING = Sampling(shards=8, extra_seconds=200)
SECONDS = {f"test_{n // 4}.py::test_{n % 4}": 1.0 + n % 30 for n in range(400)}
COMMITS = [hashlib.sha1(str(n).encode()).hexdigest() for n in range(20 * SAMPLING.shards)]


def duration(tests):
    return sum(SECONDS[test] for test in tests)


def of_files(*files):
    return {test for test in SECONDS if test.startswith(files)}


def test_the_numbered_shards_run_every_test_once():
    seconds = SECONDS | {"instant": 0.0, "very long": 1e6}
    shards = [SAMPLING.select(seconds, str(number), ["test_1.py"]) for number in range(SAMPLING.shards)]
    assert sorted(test for shard in shards for test in shard) == sorted(seconds)


def test_shards_are_balanced_and_independent_of_the_order_of_collection():
    shards = SAMPLING.partition(SECONDS)
    totals = [duration(shard) for shard in shards]
    assert max(totals) < 1.01 * min(totals)
    assert SAMPLING.partition(dict(reversed(SECONDS.items()))) == shards


def test_commits_select_every_shard():
    assert set(map(SAMPLING.shard_index, COMMITS)) == set(range(SAMPLING.shards))


@pytest.mark.parametrize("changed_files", [0, 2, 100])
def test_every_commit_runs_its_whole_shard_and_takes_equally_long(changed_files):
    changed = [f"test_{n}.py" for n in range(changed_files)]
    allowed = duration(SECONDS) / SAMPLING.shards + SAMPLING.extra_seconds
    shards = SAMPLING.partition(SECONDS)
    for commit in COMMITS[:20]:
        selected = SAMPLING.select(SECONDS, commit, changed)
        assert selected >= set(shards[SAMPLING.shard_index(commit)])
        assert 0.99 * allowed <= duration(selected) <= allowed


def test_the_files_that_changed_last_get_the_extra_time():
    latest = ["test_7.py", "README.md", "test_50.py", "test_7.py"]
    earlier = [f"test_{n}.py" for n in range(100)]
    for commit in COMMITS[:20]:
        assert not SAMPLING.select(SECONDS, commit, []) >= of_files(*latest)
        assert SAMPLING.select(SECONDS, commit, latest + earlier) >= of_files(*latest)


def test_a_hash_of_only_digits_is_no_shard_number():
    assert SAMPLING.select(SECONDS, "1234567", ["test_7.py"]) >= of_files("test_7.py")


def test_only_the_files_of_the_last_commits_count_as_changed(tmp_path):
    def git(*words):
        author = ("-c", "user.name=Ada", "-c", "user.email=ada@example.com", "-c", "commit.gpgsign=false")
        subprocess.run(["git", *author, *words], cwd=tmp_path, check=True, capture_output=True)

    git("init")
    folder = tmp_path / "e2e"
    folder.mkdir()
    names = [f"test_{n}.py" for n in range(RECENT_COMMITS + 2)]
    for name in names:
        (folder / name).touch()
        (tmp_path / name).touch()
        git("add", ".")
        git("commit", "--message", name)

    assert recently_changed_files("HEAD", folder) == names[:1:-1]
    assert recently_changed_files("HEAD~1", folder) == names[-2:0:-1]
    assert recently_changed_files("0" * 40, folder) == []
