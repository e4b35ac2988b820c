"""The table of paths names real folders and tests, and leaves no source file without tests."""

import subprocess
from fnmatch import fnmatch

import pytest

from testplan.paths import ROOT, TESTS_BY_PATH, affected_files, all_test_files, folder_of

TEST_FILES = all_test_files()
PACKAGES = ("aggregator_image", "backupsync", "client", "operator", "worker_image")


@pytest.mark.parametrize("folder", TESTS_BY_PATH)
def test_a_row_names_a_folder_and_tests_that_exist(folder):
    assert (ROOT / folder).exists()
    for pattern in TESTS_BY_PATH[folder].split():
        assert any(fnmatch(file, f"{pattern}*") for file in TEST_FILES), pattern


def test_every_source_file_has_a_row():
    files = subprocess.check_output(["git", "ls-files", *PACKAGES], cwd=ROOT, text=True).split()
    assert files
    assert [file for file in files if folder_of(file) not in TESTS_BY_PATH] == []


@pytest.mark.parametrize(
    ("changed", "affected", "unaffected"),
    [
        ("operator/backupsync_operator/kueue/workload.py", "e2e/test_kueue.py", "e2e/test_upgrade.py"),
        ("operator/backupsync_operator/status/builder.py", "e2e/test_upgrade.py", "e2e/test_kueue.py"),
        ("worker_image/backupsync_worker/ddp/hooks.py", "e2e/test_ddp.py", "e2e/test_kueue.py"),
        ("tests/gpu/conftest.py", "tests/gpu/test_jobs.py", "tests/worker/test_inbox.py"),
        ("e2e/support/previous_version.py", "e2e/test_upgrade.py", "e2e/test_kueue.py"),
    ],
)
def test_a_file_affects_the_tests_that_are_closest_to_it(changed, affected, unaffected):
    assert {affected, unaffected} & affected_files(changed, TEST_FILES) == {affected}
    assert unaffected in TEST_FILES


def test_a_file_without_a_row_affects_no_test():
    assert affected_files("LICENSE", TEST_FILES) == set()
