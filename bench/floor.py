"""The same work without a protocol: gradients, their sum and the optimizer's step, and nothing else.

Each of two or more workers computes its gradient into memory that one more process reads; that process sums
all of them and steps, piece by piece while a piece is in the cache, into parameters that the workers read in
place. Two barriers stand for every message: nobody is chosen, missed or told anything. Workers take their
gradient's norm, by which one clips it and knows that it is finite.

`python bench/floor.py WORKERS MILLION DTYPE` tells of its iterations until it is ended; gradients are written
in that type (float32, bfloat16).
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Barrier
from typing import Final, NoReturn

import torch
import torch.multiprocessing as mp
import wide
from runs import LEARNING_RATE, MOMENTUM, tell
from torch import Tensor, nn
from torch.optim.sgd import sgd

from backupsync.allocator import keep_freed_memory
from backupsync_client.local.scheduling import keep_the_cpu_longer
from backupsync_worker.tensors.device import HostCopier
from backupsync_worker.tensors.gradient import norm_of

PIECE: Final = 512 * 1024
"""Parameters that are summed and stepped at a time: in smaller pieces two threads of Python wait for each
other, and an iteration takes a fifth longer."""
MOST_THREADS: Final = 4


def compute(rank: int, flat: Tensor, gradient: Tensor, barrier: Barrier) -> NoReturn:
    """Be a worker: wait for the parameters, leave the gradient."""
    keep_freed_memory()
    keep_the_cpu_longer()
    torch.set_num_threads(1)
    model = wide.build(gradient.numel() // wide.PARAMETERS)
    at = 0
    for parameter in model.parameters():
        size = parameter.numel()
        parameter.data = flat[at : at + size].view_as(parameter)
        _send(parameter, gradient[at : at + size].view_as(parameter))
        at += size
    example = wide.examples(1024).tensors[0][rank : rank + 1]
    while True:
        barrier.wait()
        wide.loss(model, example).backward()  # type: ignore[no-untyped-call]
        barrier.wait()


def _send(parameter: nn.Parameter, place: Tensor) -> None:
    """Put a gradient into its place as soon as backward has made it, and let it go."""

    def leave(ready: Tensor) -> None:
        assert ready.grad is not None
        HostCopier().copy(place, ready.grad)
        norm_of(ready.grad)
        ready.grad = None

    parameter.register_post_accumulate_grad_hook(leave)  # type: ignore[no-untyped-call]


def step(flat: Tensor, gradients: list[Tensor], momentum: Tensor) -> None:
    """Make a step of SGD with momentum by the mean of all gradients: here their sum, at a lower rate."""
    room = torch.empty(PIECE)
    for at in range(0, flat.numel(), PIECE):
        end = min(at + PIECE, flat.numel())
        total = add_up([gradient[at:end] for gradient in gradients], room[: end - at])
        sgd(
            [flat[at:end]],
            [total],
            [momentum[at:end]],
            fused=True,
            weight_decay=0.0,
            momentum=MOMENTUM,
            lr=LEARNING_RATE / len(gradients),
            dampening=0.0,
            nesterov=False,
            maximize=False,
        )


def add_up(gradients: list[Tensor], total: Tensor) -> Tensor:
    """Add up two or more in float32."""
    if gradients[0].dtype is total.dtype:
        first, second, *others = gradients
        torch.add(first, second, out=total)
    else:
        first, *others = gradients
        total.copy_(first)
    for gradient in others:
        total += gradient
    return total


def threads_of_the_step() -> int:
    """As many as our aggregator's."""
    return min(MOST_THREADS, len(os.sched_getaffinity(0)))


def _step_share(flat: Tensor, gradients: list[Tensor], momentum: Tensor, share: slice) -> None:
    step(flat[share], [gradient[share] for gradient in gradients], momentum[share])


def run(workers: int, million: int, dtype: torch.dtype) -> NoReturn:
    """Start the workers and be the process that sums."""
    keep_freed_memory()
    torch.set_num_threads(1)
    size = million * wide.PARAMETERS
    flat, gradients = _shared(size), [_shared(size, dtype) for _ in range(workers)]
    momentum, context = torch.zeros(size), mp.get_context("fork")
    barrier = context.Barrier(workers + 1)
    count = threads_of_the_step()
    shares = [slice(size * share // count, size * (share + 1) // count) for share in range(count)]
    for rank, gradient in enumerate(gradients):
        context.Process(target=compute, args=(rank, flat, gradient, barrier)).start()
    threads = ThreadPoolExecutor(count)
    ended = time.perf_counter()
    while True:
        began = ended  # not once the barrier lets this process go: then workers have long begun
        barrier.wait()
        barrier.wait()
        list(threads.map(partial(_step_share, flat, gradients, momentum), shares))
        ended = time.perf_counter()
        tell(ended - began)


def _shared(size: int, dtype: torch.dtype = torch.float32) -> Tensor:
    made: Tensor = torch.zeros(size, dtype=dtype).share_memory_()  # type: ignore[no-untyped-call]
    return made


if __name__ == "__main__":
    run(int(sys.argv[1]), int(sys.argv[2]), getattr(torch, sys.argv[3]))
