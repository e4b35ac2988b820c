"""The aggregator exports one series per shard, also while a shard moves or is missing."""

from backupsync.protocol.control_api import PartStatus, ShardStatus
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.shard_timing import ShardTimings


def test_a_job_without_shards_exports_nothing_about_them():
    assert b"backupsync_shard" not in Metrics().render()


def test_a_moving_a_lost_and_a_missing_shard():
    metrics, timings = Metrics(), ShardTimings()
    timings.traffic(0, 300, 100)
    statuses = (
        ShardStatus(index=0, attempt=1, state="Leaving", parameter_bytes=64, step_seconds=0.5, slow=True),
        ShardStatus(index=0, attempt=2, state="Waiting"),
        ShardStatus(index=1, attempt=1, state="Lost", slow=True),
    )
    metrics.shards.publish(3, statuses, timings)
    lines = [line for line in metrics.render().decode().splitlines() if line.startswith("backupsync_shard_")]
    assert len({line.split()[0] for line in lines}) == len(lines)
    assert {line.removeprefix("backupsync_shard_") for line in lines if not line.endswith(" 0.0")} == {
        'state{shard="0",state="Leaving"} 1.0',
        'state{shard="0",state="Waiting"} 1.0',
        'state{shard="1",state="Lost"} 1.0',
        'state{shard="2",state="Missing"} 1.0',
        'parameter_bytes{shard="0"} 64.0',
        'step_seconds{shard="0"} 0.5',
        'slow{shard="0"} 1.0',
        'received_bytes_total{shard="0"} 300.0',
        'sent_bytes_total{shard="0"} 100.0',
    }


def test_parts_are_counted_by_their_copies():
    metrics = Metrics()
    parts = (
        PartStatus(index=0, primary=0),
        PartStatus(index=1, primary=2),
        PartStatus(index=2, primary=2, mirror=3, same_node=True),
        PartStatus(index=3, primary=3, mirror=0),
    )
    metrics.mirrors.publish(parts)
    for state, count in {"SingleCopy": 2, "CopiesOnOneNode": 1, "Redundant": 1}.items():
        assert metrics.registry.get_sample_value("backupsync_shard_parts", {"state": state}) == count
