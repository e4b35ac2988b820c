"""A backend and an aggregator that are one version apart understand each other."""

import msgspec
import pytest
from msgspec import Struct

from backupsync.control_api import (
    CONTROL_VERSION,
    AggregatorStatus,
    CheckpointIntervals,
    Desired,
    DesiredMember,
    LiveSettings,
)


class FirstDesired(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """`Desired` as an aggregator of version 1 knows it."""

    term: int
    generation: int
    members: tuple[DesiredMember, ...]
    workers: int
    backup_workers: int
    suspend: bool = False
    stop: bool = False
    restart: tuple[tuple[int, int], ...] = ()


def desired(**more: bool) -> Desired:
    member = DesiredMember(rank=0, attempt=1, candidate=True)
    return Desired(term=1, generation=2, members=(member,), workers=1, backup_workers=0, **more)


def test_an_aggregator_of_version_1_understands_the_desired_state():
    reported = msgspec.json.encode(desired(suspend=True))
    known = msgspec.json.decode(reported, type=FirstDesired)
    assert (known.suspend, known.stop, known.members) == (True, False, desired().members)


def test_newer_fields_are_sent_only_when_set():
    with pytest.raises(msgspec.ValidationError, match="waiting"):
        msgspec.json.decode(msgspec.json.encode(desired(waiting=True)), type=FirstDesired)


def test_the_desired_state_of_a_version_1_backend_is_understood():
    message = FirstDesired(term=1, generation=2, members=(), workers=1, backup_workers=0)
    assert not msgspec.json.decode(msgspec.json.encode(message), type=Desired).waiting


def test_an_aggregator_that_reports_no_version_has_version_1():
    message = {"job": "digits", "uid": "u", "epoch": 1, "phase": "Training"}
    assert msgspec.convert(message, AggregatorStatus).speaks == 1
    assert CONTROL_VERSION == 8


class SettingsOfVersion7(Struct, frozen=True, kw_only=True):
    """`LiveSettings` as versions 5 to 7 know it."""

    window_iterations: int
    window_seconds: float
    suspend_grace_seconds: float


def test_the_settings_of_versions_7_and_8_are_understood_by_each_other():
    old = SettingsOfVersion7(window_iterations=5, window_seconds=10, suspend_grace_seconds=60)
    new = msgspec.json.decode(msgspec.json.encode(old), type=LiveSettings)
    assert new.checkpoint_intervals is None
    assert msgspec.to_builtins(new) == msgspec.to_builtins(old)
    edited = msgspec.structs.replace(new, checkpoint_intervals=CheckpointIntervals(seconds=600))
    assert msgspec.json.decode(msgspec.json.encode(edited), type=SettingsOfVersion7) == old
