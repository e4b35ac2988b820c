"""Of two aggregators on one checkpoint directory, only the one with the higher epoch writes."""

import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from backupsync.errors import CheckpointError, Fenced
from backupsync.protocol.wire.schema import Schema
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory, Claims
from backupsync_aggregator.checkpoints.model_files import write_models
from backupsync_aggregator.tensors.model_state import ModelState


def directory(path: Path, epoch: int) -> CheckpointDirectory:
    made = CheckpointDirectory(path, 3)
    made.claim(epoch, f"aggregator {epoch}")
    return made


def model(toys) -> ModelState:
    return toys.state(Schema((toys.entry("w", 3),)), toys.spec())


def test_a_claim_is_a_file_that_names_its_owner(tmp_path):
    directory(tmp_path, 3)
    message = json.loads((tmp_path / "claims" / "epoch-00000003.json").read_text())
    assert message == {"epoch": 3, "owner": "aggregator 3"}


@pytest.mark.parametrize("second", [1, 2, 3])
def test_an_epoch_not_above_the_highest_is_fenced(tmp_path, second):
    directory(tmp_path, 3)
    with pytest.raises(Fenced, match=rf"attempt 3.*attempt {second}"):
        directory(tmp_path, second)


def test_the_highest_claim_can_be_read_without_claiming(tmp_path):
    assert CheckpointDirectory(tmp_path, 3).highest_claim() == 0
    directory(tmp_path, 2)
    directory(tmp_path, 17)
    assert CheckpointDirectory(tmp_path, 3).highest_claim() == 17


def test_many_claims_of_one_epoch_at_once_have_one_winner(tmp_path):
    def attempt(_: int) -> bool:
        try:
            Claims(tmp_path).claim(1, "racer")
        except Fenced:
            return False
        return True

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(attempt, range(32))) == 1


def test_a_writer_that_was_overtaken_is_fenced_at_its_next_publish(toys, tmp_path):
    old = directory(tmp_path, 1)
    old.save(10, model(toys), {"by": 1})
    new = directory(tmp_path, 2)
    for publish in (
        old.verify_claim,
        lambda: old.save(20, model(toys), {"by": 1}),
        lambda: old.save_files(partial(write_models, model(toys))),
    ):
        with pytest.raises(Fenced):
            publish()
    new.verify_claim()
    new.save(15, model(toys), {"by": 2})
    assert new.load_newest(toys.spec()).progress == {"by": 2}
    assert not (tmp_path / "model.safetensors").exists()


def overtake_after_the_last_check(monkeypatch, tmp_path) -> None:
    """Let a successor claim the directory between the old writer's last check and its rename."""
    verify, checks = Claims.verify_claim, 0

    def counting_verify(self: Claims) -> None:
        nonlocal checks
        verify(self)
        checks += 1
        if checks == 2:
            directory(tmp_path, 2)

    monkeypatch.setattr(Claims, "verify_claim", counting_verify)


def test_a_writer_overtaken_just_before_its_rename_publishes_nothing(toys, tmp_path, monkeypatch):
    old = directory(tmp_path, 1)
    old.save(10, model(toys), {})
    overtake_after_the_last_check(monkeypatch, tmp_path)
    with pytest.raises(Fenced):
        old.save(20, model(toys), {})
    assert [folder.name[:19] for folder in tmp_path.glob("checkpoint-*")] == ["checkpoint-00000010"]
    assert not list(tmp_path.glob(".writing-*"))


def test_a_model_overtaken_just_before_its_rename_is_not_published(toys, tmp_path, monkeypatch):
    old = directory(tmp_path, 1)
    overtake_after_the_last_check(monkeypatch, tmp_path)
    with pytest.raises(Fenced):
        old.save_files(partial(write_models, model(toys)))
    assert not (tmp_path / "model.safetensors").exists()


def test_without_a_claim_nothing_is_written(toys, tmp_path):
    with pytest.raises(CheckpointError, match="before this aggregator has locked"):
        CheckpointDirectory(tmp_path, 3).save(1, model(toys), {})


def test_a_writer_is_fenced_when_another_run_claims_the_same_epoch(toys, tmp_path):
    mine = directory(tmp_path, 1)
    (tmp_path / "claims" / "epoch-00000001.json").unlink()
    theirs = CheckpointDirectory(tmp_path, 3)
    theirs.claim(1, "another run")
    with pytest.raises(Fenced, match=r"attempt 1.*taken over"):
        mine.save(1, model(toys), {})
    theirs.save(1, model(toys), {})
