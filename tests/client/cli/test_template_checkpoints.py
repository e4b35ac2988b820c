"""The scripts of `backupsync init` do not start over because their checkpoint cannot be read."""

import ast
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import backupsync_client

TEMPLATES = Path(backupsync_client.__file__).with_name("templates")
UNREADABLE = "x" * 300


def functions_of(template, *names, **variables):
    """Define some of a template's functions, without the seconds that its framework takes to import."""
    module = ast.parse((TEMPLATES / template).read_text())
    module.body = [node for node in module.body if getattr(node, "name", None) in names]
    namespace = {"Path": Path, **variables}
    exec(compile(module, template, "exec"), namespace)
    return SimpleNamespace(**namespace)


def test_ddp(tmp_path):
    dist = SimpleNamespace(get_rank=lambda: 0, broadcast_object_list=lambda _: None)
    script = functions_of("train_ddp.py", "resume", torch=torch, nn=torch.nn, dist=dist, suppress=suppress)
    assert script.resume(tmp_path / "missing.pt", None, None) == 0
    with pytest.raises(OSError, match="too long"):
        script.resume(tmp_path / UNREADABLE, None, None)


def test_lightning(tmp_path):
    script = functions_of("train_lightning.py", "exists")
    assert script.exists(tmp_path)
    assert not script.exists(tmp_path / "missing.ckpt")
    with pytest.raises(OSError, match="too long"):
        script.exists(tmp_path / UNREADABLE)


def test_trainer(tmp_path):
    script = functions_of("train_trainer.py", "exists", "complete_checkpoints", COMPLETE="complete")
    for name in ("checkpoint-1", "checkpoint-2"):
        (tmp_path / name).mkdir()
    (tmp_path / "checkpoint-1" / "complete").touch()
    assert script.complete_checkpoints(tmp_path) == {1: tmp_path / "checkpoint-1"}
    assert script.complete_checkpoints(tmp_path / "missing") == {}
    with pytest.raises(OSError, match="too long"):
        script.complete_checkpoints(tmp_path / UNREADABLE)
