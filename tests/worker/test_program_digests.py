"""Which files count as the user's program, and under which names workers compare them."""

import hashlib
import importlib.util
import json
import runpy

import pytest

from backupsync.runtime.patches import Patch
from backupsync_worker.runtime.program_digests import ProgramFiles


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
