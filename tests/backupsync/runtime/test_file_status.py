"""A file that cannot be read is not taken for a missing one."""

import ast
import errno
from pathlib import Path

import pytest
from message_facts import mentions

from backupsync.errors import BackupSyncError
from backupsync.runtime.file_status import exists, is_dir, is_file, is_symlink, names_in
from backupsync_client.cluster.existing_files import require_replaceable, require_unclaimed
from backupsync_client.local.state_directory import has_checkpoint

ROOT = Path(__file__).parents[3]
PACKAGES = ("backupsync", "client", "worker_image", "aggregator_image", "operator")
QUESTIONS = (exists, is_file, is_dir, is_symlink)


@pytest.mark.parametrize(
    ("name", "true"),
    [
        ("file", {exists, is_file}),
        (".", {exists, is_dir}),
        ("link", {exists, is_file, is_symlink}),
        ("dangling", {is_symlink}),
        ("loop", {is_symlink}),
        ("missing", set()),
        ("file/below", set()),
        ("nul\0", set()),
    ],
)
def test_the_type_of_a_file_is_found(tmp_path, name, true):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "dangling").symlink_to("missing")
    (tmp_path / "loop").symlink_to("loop")
    assert {question for question in QUESTIONS if question(tmp_path / name)} == true


def test_only_a_directory_has_names(tmp_path):
    (tmp_path / "file").touch()
    assert [names_in(tmp_path / name) for name in (".", "file", "missing")] == [["file"], [], []]


@pytest.mark.parametrize(
    "question",
    [
        *QUESTIONS,
        names_in,
        pytest.param(lambda path: require_unclaimed(path, "run"), id="require_unclaimed"),
        pytest.param(lambda path: require_replaceable(path, path, "run"), id="require_replaceable"),
    ],
)
def test_an_error_is_not_an_answer(tmp_path, question):
    with pytest.raises(OSError, check=lambda error: error.errno == errno.ENAMETOOLONG):
        question(tmp_path / ("x" * 300))


def test_an_unreadable_directory_is_not_one_without_checkpoints(tmp_path):
    directory = str(tmp_path / ("x" * 300))
    with pytest.raises(BackupSyncError) as raised:
        has_checkpoint(directory)
    assert mentions(str(raised.value), directory, "File name too long", "make it readable")


def test_the_packages_do_not_ask_pathlib():
    names = {question.__name__ for question in QUESTIONS}
    files = [file for package in PACKAGES for file in (ROOT / package).rglob("*.py")]
    standalone = {file for file in files if file.name == "bootstrap.py" or file.parent.name == "templates"}
    sources = {file: file.read_text() for file in files if file not in standalone}
    calls = [
        f"{file}:{node.lineno}"
        for file, source in sources.items()
        if any(f".{name}()" in source for name in names)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and not node.args and getattr(node.func, "attr", "") in names
    ]
    assert not calls, "use backupsync.runtime.file_status"
