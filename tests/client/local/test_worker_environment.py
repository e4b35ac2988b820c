"""A program sees the same environment in a local worker as under plain `python`."""

import re
import sys

import pytest

PROGRAM = """
import atexit
import multiprocessing
import os
import sys
from secrets import KEY  # beside the program; Python has one, too

import torch
from torch.utils.data import DataLoader
from tqdm import tqdm

from tiny import Tiny

FRUITS = {"apple", "pear", "plum", "cherry", "quince", "medlar"}


class Home(Tiny):
    def __init__(self):
        super().__init__()
        tqdm.get_lock()
        # Taken down when the interpreter ends, as what transformers and datasets hold.
        self.lock = multiprocessing.get_context("spawn").Lock()
        self.unclosed = open(f"numbers-{os.getpid()}.txt", "w")
        self.unclosed.write(f"{KEY} {[*FRUITS]} {sys.argv[1:]} {multiprocessing.current_process().name}")
        atexit.register(print, "said at the end")

    def evaluate(self, model):
        if sys.version_info >= (3, 14):  # its default cannot pass on a lambda
            multiprocessing.set_start_method("fork", force=True)
        rows = DataLoader(self.dataset(), 64, num_workers=2, collate_fn=lambda rows: rows)
        return {"rows": sum(map(len, rows))}
"""


def test_a_program_sees_its_own_modules_numerics_and_multiprocessing_defaults(job):
    pytest.importorskip("tqdm")
    for name in sys.stdlib_module_names - {"__future__", "_ast_unparse"}:  # `ast` imports the latter late
        (job.directory / f"{name}.py").write_text("raise RuntimeError(f'{__name__} beside the program')")
    (job.directory / "secrets.py").write_text("KEY = 'mine'")
    (job.directory / "home.py").write_text(PROGRAM)
    job.write(program={"entrypoint": "home:Home"}, training={"iterations": 4})
    assert job.start_cold("--quiet", PYTHONHASHSEED="7").finish() == 0, job.explain()
    assert job.report["final"]["rows"] == 256
    assert "leaked" not in job.output
    logs = [log.read_text() for log in job.home.logs.glob("worker-*.log")]
    assert [log.count("said at the end") for log in logs] == [1, 1]
    job.write(program={"entrypoint": "home:Home"}, training={"iterations": 6, "loader": {"workers": 1}})
    assert job.start_cold("--resume").finish() == 0, job.explain()
    written = [path.read_text() for path in job.directory.glob("numbers-*.txt")]
    distinct = set(written)
    assert len(written) == 4
    assert len(distinct) == 1, "set order should be the same in all processes and after a resume"
    assert re.fullmatch(r"mine \[.*quince.*\] \[\] MainProcess", distinct.pop())
