"""Freed memory stays in the process and is reused by any thread."""

import functools
import platform
import subprocess
import sys

import pytest

_FORKED = "import backupsync_client.local.forkserver_preload"
_CONTAINER = "import backupsync.runtime.process as process; process.begin()"

_PROGRAM = """
import ctypes, resource, threading
import torch
from backupsync.runtime.malloc_tuning import keep_freed_memory

torch.ones(1000, 1000) @ torch.ones(1000, 1000)  # by threads, which have allocated and gone on
keep_freed_memory()
libc = ctypes.CDLL(None)
libc.malloc.restype = ctypes.c_void_p
libc.memset.argtypes = [ctypes.c_void_p, ctypes.c_int, ctypes.c_size_t]
libc.free.argtypes = [ctypes.c_void_p]

def iterate():
    for _ in range(5):
        blocks = [libc.malloc(4_000_000) for _ in range(25)]
        for block in blocks:
            libc.memset(block, 1, 4_000_000)
        for block in blocks:
            libc.free(block)

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    thread = threading.Thread(target=iterate)
    thread.start()
    thread.join()
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

print(*(faults() for _ in range(4)))
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's allocator can be told")
@pytest.mark.parametrize("begins", [_FORKED, _CONTAINER])
@pytest.mark.integration
def test_a_thread_gets_the_pages_that_another_one_has_freed(begins: str) -> None:
    first, *later = map(int, printed(begins)[_PROGRAM].split())
    assert sum(later) < first / 10


_BACKWARD = """
import resource
from collections import deque
import torch
from backupsync.runtime.malloc_tuning import keep_freed_memory

torch.set_num_threads(1)
model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(8)))  # 1024 pages each
keep_freed_memory()
norms = deque(maxlen=100)  # small things that outlive the gradient they were made beside

def leave(parameter):
    norms.append(torch.linalg.vector_norm(parameter.grad))
    parameter.grad = None

for parameter in model.parameters():
    parameter.register_post_accumulate_grad_hook(leave)
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(10):
    model(torch.ones(1, 1024)).sum().backward()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.integration
@pytest.mark.parametrize("begins", [_FORKED, _CONTAINER])
def test_a_gradient_gets_the_memory_of_the_one_before(begins: str) -> None:
    assert int(printed(begins)[_BACKWARD]) < 10 * 1024, "less than one new gradient in each backward"


_MOVED = """
from pathlib import Path
import torch
from backupsync.runtime.malloc_tuning import release_freed_memory, keep_freed_memory

bytearray(16 << 20)  # read and freed, as data is: glibc would keep smaller blocks from now on
release_freed_memory()
model = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(8)))
keep_freed_memory()
first = [layer.weight.data_ptr() for layer in model]
for parameter in model.parameters():
    parameter.data = torch.empty(0)
mapped = [line.split()[0].split("-") for line in Path("/proc/self/maps").read_text().splitlines()]
print(sum(int(begin, 16) <= place < int(end, 16) for begin, end in mapped for place in first))
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's allocator can be told")
@pytest.mark.parametrize("begins", [_FORKED, _CONTAINER])
@pytest.mark.integration
def test_initial_parameters_leave_no_holes_that_gradients_fill(begins: str) -> None:
    assert printed(begins)[_MOVED] == "0"


_EACH_IN_A_FORK = """
import os, sys
import torch

for program in sys.argv[1:]:
    if not os.fork():
        exec(program)
        sys.stdout.flush()
        os._exit(0)
    assert os.wait()[1] == 0
"""


@functools.cache
def printed(begins: str) -> dict[str, str]:
    """The output line of each program, run in a fresh process that has imported torch."""
    programs = (_PROGRAM, _BACKWARD, _MOVED)
    command = [sys.executable, "-c", begins + _EACH_IN_A_FORK, *programs]
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return dict(zip(programs, output.splitlines(), strict=True))
