"""The timer that measures a peer's silence, with given times."""

from backupsync.protocol.silence import SilenceTimer


def test_regular_checks_count_all_the_time_since_the_start():
    timer = SilenceTimer(now=100.0)
    assert [timer.advance(now, longest_gap=0.5) for now in (100.25, 100.75, 101.0)] == [0.25, 0.5, 0.25]
    assert timer.seconds == 1.0


def test_a_pause_of_the_owner_counts_only_as_the_longest_gap():
    timer = SilenceTimer()
    assert timer.advance(3600.0, longest_gap=0.5) == 0.5
    timer.advance(3600.25, longest_gap=0.5)
    assert timer.seconds == 0.75


def test_a_clock_that_goes_back_counts_nothing_and_the_timer_continues_from_there():
    timer = SilenceTimer(now=10.0)
    assert timer.advance(9.0, longest_gap=2.0) == 0.0
    assert timer.advance(9.5, longest_gap=2.0) == 0.5


def test_skipped_time_does_not_count():
    timer = SilenceTimer()
    timer.advance(1.0, longest_gap=2.0)
    timer.skip_to(50.0)
    timer.advance(50.25, longest_gap=2.0)
    assert timer.seconds == 1.25


def test_after_a_reset_the_timer_counts_from_its_last_check():
    timer = SilenceTimer()
    timer.advance(1.0, longest_gap=2.0)
    timer.reset()
    assert timer.seconds == 0.0
    timer.advance(1.5, longest_gap=2.0)
    assert timer.seconds == 0.5
