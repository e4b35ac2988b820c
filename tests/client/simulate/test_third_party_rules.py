"""Each third-party rule on hand-built windows, on both sides of its threshold."""

import numpy as np
import pytest

from backupsync_client.simulate.job_model import Window
from backupsync_client.simulate.step_times import ProcessId
from backupsync_client.simulate.straggler_rules import (
    NEVER,
    ORACLE,
    THIRD_PARTY_RULES,
    JobState,
    with_patience,
)


def window(busy, accepted=None, same_process=None, number=1):
    count = len(busy)
    return Window(
        number=number, iterations=60, seconds=120.0, iteration_p50=2.0,
        samples=np.full(count, 15), busy=np.array(busy, float),
        late_ratio=np.zeros(count),
        accepted_ratio=np.array(accepted if accepted is not None else [0.8] * count, float),
        same_process=np.ones(count, bool) if same_process is None else np.array(same_process),
    )  # fmt: skip


def state(count, slowdown=None, processes=None, surging=(), ready=None):
    return JobState(
        now=120.0,
        processes=tuple(processes or [ProcessId()] * count),
        ready=np.ones(count, bool) if ready is None else np.array(ready),
        surging=np.isin(np.arange(count), surging),
        iterations_left=1000,
        slowdown=np.array(slowdown if slowdown is not None else [1.0] * count, float),
    )


def surged(name, *windows, **result):
    """Return the ranks that a rule replaces in the last window."""
    [rule] = [rule for rule in (*THIRD_PARTY_RULES, NEVER, ORACLE) if rule.name == name]
    detector = rule.new_detector()
    return [detector.judge(one, state(len(one.busy), **result)) for one in windows][-1].surge


EQUAL = [1.0, 1.01, 0.99, 1.02, 0.98, 1.0, 1.01, 0.99, 1.0]


@pytest.mark.parametrize(
    ("name", "at_rest", "matched"),
    [
        ("nvrx", 0.98 / 0.76, 0.98 / 0.74),
        ("hadoop", 1.02, 1.05),
    ],
)
def test_step_time_rules_flag_above_their_threshold(name, at_rest, matched):
    assert surged(name, window([*EQUAL, at_rest])) == ()
    assert surged(name, window([*EQUAL, matched])) == (9,)


def test_dlrover_needs_two_windows():
    slow, not_quite = window([*EQUAL, 2.1]), window([*EQUAL, 1.9])
    assert surged("dlrover", slow) == ()
    assert surged("dlrover", slow, slow) == (9,)
    assert surged("dlrover", slow, not_quite) == ()
    assert surged("dlrover", window([1, 1, 3]), window([1, 1, 3])) == (), "three nodes are too few"


def test_dlrover_resets_for_a_new_process():
    slow = window([*EQUAL, 2.1])
    [rule] = [rule for rule in THIRD_PARTY_RULES if rule.name == "dlrover"]
    detector = rule.new_detector()
    detector.judge(slow, state(10))
    assert detector.judge(slow, state(10, processes=[*[ProcessId()] * 9, ProcessId(2)])).surge == ()


def test_the_drop_ratio_counts_gradients_that_were_not_accepted():
    busy = [1.0] * 5
    assert surged("drop-ratio", window(busy, [1, 1, 1, 0.9, 0.21])) == ()
    assert surged("drop-ratio", window(busy, [1, 1, 1, 0.9, 0.19])) == (4,)


def test_envoy_flags_the_worst_tenth_or_one():
    accepted = [0.8, 0.81, 0.79, 0.8, 0.8, 0.82, 0.78, 0.8, 0.8, 0.2]
    assert surged("envoy", window([1.0] * 10, accepted)) == (9,)
    assert surged("envoy", window([1.0] * 10, [0.8] * 10)) == ()
    assert surged("envoy", window([1.0] * 4, [0.8, 0.8, 0.8, 0.0])) == (), "it flags nothing below five hosts"


def test_hadoop_needs_ten_workers():
    assert surged("hadoop", window([*EQUAL[:8], 9.0])) == ()


@pytest.mark.parametrize("name", [rule.name for rule in THIRD_PARTY_RULES])
def test_absent_workers_and_those_being_replaced_are_skipped(name):
    slow = window([*EQUAL, 5.0], [0.9] * 9 + [0.0])
    assert surged(name, slow, slow) == (9,)
    assert surged(name, slow, slow, surging=[9]) == ()
    assert surged(name, slow, slow, ready=[True] * 9 + [False]) == ()
    partly = window([*EQUAL, 5.0], [0.9] * 9 + [0.0], same_process=[True] * 9 + [False])
    assert surged(name, partly, partly) == ()
    unknown = window([*EQUAL, np.nan], [0.9] * 9 + [0.0])
    assert surged(name, unknown, unknown) == ()


def test_the_baselines_replace_nobody_and_every_straggler():
    slow = window([*EQUAL, 5.0])
    assert surged("none", slow) == ()
    assert surged("oracle", slow) == ()
    assert surged("oracle", slow, slowdown=[1.0] * 9 + [1.5]) == (9,)
    assert (
        surged("oracle", slow, slowdown=[1.0] * 9 + [1.5], processes=[*[ProcessId()] * 9, ProcessId(2)]) == ()
    ), "once"


def test_patience_needs_consecutive_windows_of_one_process():
    [nvrx] = [rule for rule in THIRD_PARTY_RULES if rule.name == "nvrx"]
    assert with_patience(nvrx, 1) is nvrx
    slow, well = window([*EQUAL, 2.0]), window([*EQUAL, 1.0])
    detector = with_patience(nvrx, 3).new_detector()
    result = [detector.judge(one, state(10)).surge for one in (slow, slow, well, slow, slow, slow, slow)]
    assert result == [(), (), (), (), (), (9,), (9,)]
    after = [
        detector.judge(slow, state(10, processes=[*[ProcessId()] * 9, ProcessId(2)])).surge for _ in range(3)
    ]
    assert after == [(), (), (9,)], "a replacement starts from zero"
