"""The order of the ranked list."""

from collections import Counter

from testplan.groups import Group, Runner
from testplan.ranking import Change, rank_affected, shuffled

DDP = "worker_image/backupsync_worker/ddp"
KUEUE = "operator/backupsync_operator/kueue/workload.py"
DATA = "worker_image/backupsync_worker/data/order.py"


def groups_in(file, *seconds, side_by_side=1):
    return [
        Group((f"{file}::test_{n}",), Runner.LOCAL, (one,), side_by_side) for n, one in enumerate(seconds)
    ]


def rank(groups, *changed):
    return rank_affected(groups, Change.of(changed, sorted({group.file for group in groups})))


def seconds_by_file(groups):
    seconds = Counter()
    for group in groups:
        seconds[group.file] += group.added_seconds
    return seconds


def test_changed_test_files_come_before_the_tests_of_changed_folders_and_others_are_not_affected():
    edited = groups_in("e2e/test_upgrade.py", 300)
    of_source = groups_in("e2e/test_kueue.py", 1)
    other = groups_in("e2e/test_ddp.py", 1)
    assert rank(other + of_source + edited, KUEUE, "e2e/test_upgrade.py") == edited + of_source


def test_a_deleted_test_file_affects_nothing():
    assert rank(groups_in("e2e/test_ddp.py", 1), "e2e/test_gone.py") == []


def test_changed_folders_get_equal_time_however_many_files_and_tests_they_have():
    ddp = groups_in("tests/worker/ddp/test_a.py", *[3] * 500, side_by_side=3)
    kueue = groups_in("e2e/test_kueue.py", *[50] * 20)
    ranked = rank(ddp + kueue, f"{DDP}/store.py", f"{DDP}/loop/api.py", f"{DDP}/state/sums.py", KUEUE)
    assert set(seconds_by_file(ranked[:204]).values()) == {200}


def test_a_long_test_waits_until_the_other_folders_have_had_as_much_time():
    ddp = groups_in("tests/worker/ddp/test_a.py", *[7] * 100)
    [kueue] = groups_in("e2e/test_kueue.py", 500)
    assert rank([kueue, *ddp], KUEUE, f"{DDP}/store.py").index(kueue) == 500 // 7


def test_a_folder_takes_its_files_in_turn_and_begins_with_their_short_tests():
    first = groups_in("tests/worker/ddp/test_a.py", 9, 1)
    second = groups_in("tests/worker/ddp/test_b.py", 5, 2)
    assert [group.seconds for group in rank(first + second, f"{DDP}/store.py")] == [1, 2, 5, 9]


def test_every_file_gets_a_test_before_any_gets_its_second():
    short = groups_in("tests/worker/ddp/test_a.py", 1, 2, 3)
    long = groups_in("tests/worker/ddp/test_b.py", 40, 50)
    assert [group.seconds for group in rank(short + long, f"{DDP}/store.py")] == [1, 40, 2, 3, 50]


def test_tests_that_share_a_fixture_are_ranked_by_their_mean_duration():
    file = "tests/worker/ddp/test_a.py"
    [single] = groups_in(file, 30)
    shared = Group(tuple(f"{file}::test_shared_{n}" for n in range(3)), Runner.LOCAL, (60, 4, 5))
    assert rank([single, shared], f"{DDP}/store.py") == [shared, single]


def test_a_file_that_is_named_like_the_changed_one_comes_first():
    other = groups_in("tests/worker/ddp/test_a.py", 1)
    similar = groups_in("tests/worker/ddp/test_stalls.py", 30)
    assert rank(other + similar, f"{DDP}/stall_monitor.py") == similar + other


def test_a_test_that_is_affected_twice_is_listed_once():
    groups = groups_in("tests/worker/data/test_order.py", 1, 2)
    assert rank(groups, DATA, "worker_image/Dockerfile", groups[0].file) == groups


def test_the_order_does_not_depend_on_that_of_the_collection():
    groups = groups_in("tests/worker/ddp/test_a.py", 1, 1) + groups_in("tests/worker/ddp/test_b.py", 1, 1)
    assert rank(groups, f"{DDP}/store.py") == rank(groups[::-1], f"{DDP}/store.py")
    assert shuffled(groups, "abc") == shuffled(groups[::-1], "abc")


def test_every_other_test_comes_first_for_some_commit():
    groups = groups_in("e2e/test_a.py", 1, 10, 100, 1000)
    assert {shuffled(groups, f"{commit:012x}")[0] for commit in range(50)} == set(groups)
