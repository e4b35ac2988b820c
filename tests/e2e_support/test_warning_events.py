"""Which events fail an end-to-end test."""

import pytest

from support.warning_events import unexpected


@pytest.mark.parametrize(
    ("changes", "fails"),
    [
        ({}, True),
        ({"type": "Normal"}, False),
        ({"involvedObject": {"kind": "Pod", "name": "kept-worker-0-1"}}, False),
        ({"reason": "ShardReplaced"}, False),
        ({"reason": "ExchangeBottleneck"}, False),
        ({"reason": "Unschedulable", "message": "pod has unbound immediate PersistentVolumeClaims"}, False),
        ({"reason": "Unschedulable", "message": "Insufficient cpu"}, True),
    ],
)
def test_a_jobs_warning_fails_unless_it_is_allowed_or_fits_a_healthy_job(changes, fails):
    job = {"kind": "BackupSyncJob", "name": "kept"}
    event = {"type": "Warning", "reason": "PeerRefused", "message": "too old", "involvedObject": job}
    assert bool(unexpected([event | changes], {"ShardReplaced"})) is fails
