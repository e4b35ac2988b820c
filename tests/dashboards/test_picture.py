"""The labels in the pictures of the dashboards."""

from backupsync_dashboards.matplotlib_panels import format_value


def test_small_percentages_keep_the_decimals_that_tell_ticks_apart():
    shown = [format_value(value, "percentunit") for value in (0, 0.0025, 0.005, 0.01, 0.853, 12)]
    assert shown == ["0 %", "0.25 %", "0.5 %", "1 %", "85 %", "1200 %"]
