"""DDP mode gains no patch, and no further rule that depends on a name in the script (ADR 0050)."""

import re
from pathlib import Path

from frozen_lists import assert_frozen, patches_in

ROOT = Path(__file__).parents[3]
FOLDERS = ("backupsync/ddp", "worker_image/backupsync_worker/ddp")
READS_NAMES = (
    r"co_(?:qual)?name|co_varnames|inspect\.\w+|signature_of(?=\()"
    r"|script_source|import (?:ast|dis)\b|linecache"
)
"""The ways to learn how a function is written, or what it and its arguments are called."""


def inventory():
    files = [file for folder in FOLDERS for file in (ROOT / folder).rglob("*.py")]
    texts = {file: file.read_text() for file in files}
    lines = patches_in(ROOT, texts.values())
    for file, text in texts.items():
        lines += [f"reader: {file.name} {call}" for call in re.findall(READS_NAMES, text)]
    return sorted(lines)


def test_patches_and_rules_about_names_are_only_ever_removed():
    remedy = "compute the pass and say why, or document what the job cannot see; see ADR 0050"
    assert_frozen(inventory(), Path(__file__).with_name("scope.txt"), remedy)
