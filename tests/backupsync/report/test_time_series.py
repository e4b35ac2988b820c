import pytest
from sample_runs.long_trace import long_trace

from backupsync.report import from_trace
from backupsync.report.time_series import metric_samples
from backupsync.trace import Summary, TraceWriter, read_trace
from backupsync_aggregator.telemetry.trace_file import Compaction


def series(reported, name):
    return {m.iteration: value for m in reported for key, value in m.named() if key == name}


@pytest.mark.parametrize("kills", [0, 3])
def test_rolled_back_metrics_appear_once_with_their_recomputed_values(kills):
    lines = long_trace(7, 200, kills=kills)
    report, losses = from_trace(lines), series(metric_samples(lines), "train/loss")
    assert list(losses) == list(range(1, len(report.curve) + 1))
    assert list(losses.values()) == pytest.approx([point.loss for point in report.curve])


def test_a_summarized_trace_still_covers_the_whole_run(tmp_path):
    whole = long_trace(7, 400)
    path = tmp_path / "trace.jsonl"
    with TraceWriter(path) as writer:
        for line in whole:
            writer.write(line)
    shortening = Compaction((path,), path.stat().st_size // 4)
    while not shortening.step(1.0):
        pass
    shortening.finish()
    assert any(isinstance(line, Summary) for line in read_trace(path))
    short, long = metric_samples(read_trace(path)), list(metric_samples(whole))
    assert series(short, "train/loss") == pytest.approx(series(long, "train/loss"))
