"""Which files count as the user's program, and under which names workers compare them."""

import hashlib
import importlib.util
import json
import os
import runpy

import pytest

from backupsync.runtime import program_digests
from backupsync.runtime.patches import Patch
from backupsync.runtime.program_digests import ProgramFiles


@pytest.fixture
def recorded(tmp_path, monkeypatch):
    """Run files as Python would; return their digests by name. The audit hook is only called, not added."""

    def run(*files, entrypoint=None):
        hooks, program = [], ProgramFiles()
        monkeypatch.setattr(Patch, "add_hook", lambda _patch, _register, hook: hooks.append(hook))
        program.watch(str(tmp_path / "program"), entrypoint)
        for file in files:
            path = tmp_path / file
            if not path.exists():
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text("old = 1")
            hooks[0]("exec", (compile("", str(path), "exec"),))
        return dict(program.digests)

    return run


def test_a_file_of_a_config_map_has_the_same_name_in_every_pod(recorded):
    found = recorded("program/..2026_01_31_12_00_00.123/train.py")
    assert found == {"train.py": hashlib.sha256(b"old = 1").digest()}


def test_the_users_packages_count_and_libraries_do_not(recorded, tmp_path, monkeypatch):
    site = tmp_path / "program" / ".venv" / "site-packages"
    monkeypatch.syspath_prepend(site)
    for name, installer, origin in (
        ("own", "pip", "dir_info"),
        ("wheel", "pip", "archive_info"),
        ("built", "conda", "dir_info"),
    ):
        (info := site / f"{name}-1.dist-info").mkdir(parents=True)
        (info / "INSTALLER").write_text(installer)
        (info / "direct_url.json").write_text(json.dumps({origin: {}}))
        (info / "RECORD").write_text(f"{name}/model.py,,")
    packages = [site / name / "model.py" for name in ("own", "wheel", "built", "entry", "library")]
    ours = importlib.util.find_spec("backupsync_worker.session").origin
    found = recorded(*packages, "src/shared.py", runpy.__file__, ours, entrypoint="entry.model:Net")
    assert list(found) == ["own/model.py", "entry/model.py", str(tmp_path / "src" / "shared.py")]


@pytest.fixture
def watched(tmp_path, monkeypatch):
    """Return the recorder of the program in `tmp_path`, and a function that reports a use of a file to it."""
    hooks = []
    program = ProgramFiles()
    monkeypatch.setattr(Patch, "add_hook", lambda _patch, _register, hook: hooks.append(hook))
    program.watch(str(tmp_path / "program"), None)

    def use(how, name):
        path = tmp_path / "program" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("1")
        event, arguments = {
            "read": ("open", (str(path), "r", os.O_RDONLY)),
            "write": ("open", (path, "w", os.O_WRONLY)),
            "rename": ("os.rename", (f"{path}.tmp", path, -1, -1)),
            "run": ("exec", (compile("", str(path), "exec"),)),
        }[how]
        hooks[0](event, arguments)

    return program, use


@pytest.mark.parametrize(
    ("name", "before_joining", "while_training", "is_compared"),
    [
        ("config.yaml", ["read"], [], True),
        ("config.yaml", ["write", "read"], [], False),
        ("config.yaml", ["rename", "read"], [], False),
        ("best_params.json", ["read"], ["write"], False),
        ("best_params.json", ["read"], ["rename"], False),
        ("generated.py", [], ["write", "run"], False),
        ("../cache/generated.py", ["write", "run"], [], False),
        ("late.py", [], ["run"], True),
        ("train.py", ["run"], ["write"], True),
    ],
)
def test_what_the_program_writes_is_no_part_of_it_unless_it_has_run_as_code(
    watched, name, before_joining, while_training, is_compared
):
    program, use = watched
    for how in before_joining:
        use(how, name)
    program.records_configuration = False
    for how in while_training:
        use(how, name)
    (digest,) = dict(program.digests).values()
    assert digest == (hashlib.sha256(b"1").digest() if is_compared else None)


def test_many_outputs_leave_room_for_a_module_that_is_imported_late(watched, monkeypatch):
    monkeypatch.setattr(program_digests, "MAX_PROGRAM_FILES", 4)
    monkeypatch.setattr(program_digests, "_SHARED_SLOTS", 2)
    program, use = watched
    for step in range(5):
        use("write", f"config-{step}.json")
    use("run", "late.py")
    assert [name for name, _ in program.digests] == ["config-0.json", "config-1.json", "late.py"]
