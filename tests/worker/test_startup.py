"""Every Python program pays for what `backupsync-startup.pth` imports."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PROGRAM = f"""
import site, sys
sys.path.append({str(ROOT / "worker_image")!r})
import locale, encodings.utf_8_sig  # site reads .pth files with these
before = set(sys.modules)
site.addpackage({str(ROOT / "backupsync")!r}, "backupsync-startup.pth", set())
print(*sorted(set(sys.modules) - before))
"""


@pytest.mark.parametrize(
    ("environment", "submodules"),
    [({}, []), ({"BACKUPSYNC_OBSERVE": "1"}, ["import_callbacks", "observation"])],
    ids=["plain", "observed"],
)
def test_the_pth_file_imports_only_its_own_package(environment, submodules):
    printed = subprocess.check_output([sys.executable, "-ES", "-c", PROGRAM], env=environment, text=True)
    assert printed.split() == ["backupsync_startup", *(f"backupsync_startup.{name}" for name in submodules)]
