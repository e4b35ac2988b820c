"""Patches of other libraries go through `Patch`, and the reference lists them."""

import re
from pathlib import Path

import pytest

from backupsync.runtime.patches import Patch

ROOT = Path(__file__).parents[2]
PACKAGES = ("backupsync", "client", "operator", "aggregator_image", "worker_image")
INSTALLERS = ("runtime/patches.py", "backupsync_startup/import_callbacks.py")
PATCHING = (
    r"\b(?:setattr|delattr|replaced)\([\w.]+, [\w\"]+|vars\(\S+\)\[\S+\](?= = )|method-assign"
    r"|\b(?:register_(?:module|optimizer)_\w+|addaudithook|meta_path\.\w+)\("
)
NOT_PATCHES = {
    "setattr(JobStatus, _name",  # our own class
    # The state of a process.
    *("sys.argv", "setattr(sys, name", "tempfile.tempdir", "torch.backends.cudnn.benchmark"),
    "torch._functorch.config.donated_buffer",
    *("multiprocessing.process._parent_process", 'vars(main)["__builtins__"]'),
    "setattr(self._loader, name",  # the data of the script's loader
}


def direct_patches(source: str) -> set[str]:
    """Find the calls that patch, and assignments to an attribute of anything imported from a library."""
    imports = re.findall(r"^ *(?:from (?!backupsync)\S+ )?import (\([^)]*|[^#\n]*)", source, re.MULTILINE)
    names = "|".join(re.findall(r"(?<![\w.])\w+", " ".join(imports))) or "sys"
    assigned = rf"^ *((?:{names})(?:\.\w+)+)(?:, [\w.]+)* = "
    return {*re.findall(PATCHING, source), *re.findall(assigned, source, re.MULTILINE)} - NOT_PATCHES


def test_no_other_module_patches_a_library():
    files = [file for name in PACKAGES for file in (ROOT / name).rglob("*.py")]
    found = {
        file.name: patches
        for file in files
        if not str(file).endswith(INSTALLERS) and (patches := direct_patches(file.read_text()))
    }
    # This is the work of the import hook that Patch.INHERITED_ATTRIBUTES installs.
    assert found == {
        "inherited_attributes.py": {"setattr(owner, name", 'vars(spec.loader)["exec_module"]'},
        # These write to the program's own objects.
        "module_settings.py": {"setattr(target, name"},
        "saved_state.py": {"delattr(owner, name", "setattr(owner, name"},
        "evaluation_hooks.py": {
            "vars(self.module)[flag][self.key]",
            "vars(self.module)[self.table][self.key]",
        },
        "kept_generators.py": {"vars(generator)[_PYTHON_SEED]"},
        "loader_passes.py": {"vars(loader)[name]"},
    }
    assert direct_patches("from torch import nn\nnn.Module.eval = print") == {"nn.Module.eval"}


def test_the_reference_lists_exactly_the_patches():
    page = (ROOT / "docs/reference/patches.md").read_text()
    listed = re.findall(r"`(\S+)`", " ".join(re.findall(r"[^|]+\|$", page, re.MULTILINE)))
    assert sorted(listed) == sorted(name for patch in Patch for name in patch.value.split())


def test_only_a_listed_name_is_patched_and_closing_restores_it():
    base = type("Base", (), {"excepthook": "original"})
    for owner in (base, base(), type("Derived", (base,), {})):
        before = dict(vars(owner))
        with Patch.DEBUG_TRACEBACK.replace(owner, "excepthook", "patched"):
            assert owner.excepthook == "patched"
        with pytest.raises(LookupError, match="excepthook"):
            Patch.SEEDING.replace(owner, "excepthook", "patched")
        assert vars(owner) == before
