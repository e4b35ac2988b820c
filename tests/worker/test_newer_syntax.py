"""A program may use what newer versions of Python allow: undefined names in annotations, and lazy imports."""

import importlib
import pickle
import sys

import pytest

from backupsync.spec import ProgramSpec
from backupsync_worker.data.module_settings import settings_for
from backupsync_worker.data.streams.stream_cursor import _parameters_of
from backupsync_worker.data.streams.stream_opening import has_shard_method
from backupsync_worker.ddp.hooks import _reads_argument
from backupsync_worker.program import _check_arguments

ANNOTATED = """
class Annotated:
    def __init__(self, width: Undefined = 1): ...
    def shard(self, rank: Undefined, total: Undefined): ...
"""
LAZY_READER = """
lazy import lazy_scale as settings
lazy import not_installed
lazy from lazy_config import CONFIG

def read(optional=False):
    return not_installed.read() if optional else (CONFIG["scale"], settings.SCALE)
"""


@pytest.mark.skipif(sys.version_info < (3, 14), reason="annotations are evaluated at once")
def test_an_annotation_may_name_what_only_a_type_checker_imports():
    namespace = {}
    exec(ANNOTATED, namespace)
    annotated = namespace["Annotated"]
    _check_arguments(annotated, ProgramSpec(entrypoint="program:Annotated", args={"width": 2}))
    assert has_shard_method(annotated())
    assert list(_parameters_of(annotated().shard)) == ["rank", "total"]
    assert _reads_argument(annotated().shard)


@pytest.mark.skipif(sys.version_info < (3, 15), reason="there are no lazy imports")
def test_a_loader_process_gets_the_settings_behind_a_lazy_import(tmp_path, monkeypatch):
    sources = {"lazy_reader": LAZY_READER, "lazy_config": "CONFIG = {'scale': 1}", "lazy_scale": "SCALE = 1"}
    for name, source in sources.items():
        (tmp_path / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)

    def forget_modules():
        for name in sources:
            sys.modules.pop(name, None)

    try:
        importlib.import_module("lazy_config").CONFIG["scale"] = 5
        importlib.import_module("lazy_scale").SCALE = 7
        sent = pickle.dumps(settings_for(importlib.import_module("lazy_reader").read))
        forget_modules()
        pickle.loads(sent)
        assert importlib.import_module("lazy_reader").read() == (5, 7)
    finally:
        forget_modules()
