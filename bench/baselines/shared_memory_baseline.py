"""A minimal baseline in shared memory: compute gradients, sum them and step, with no protocol.

Two or more workers write their gradients into shared memory. Another process sums them and updates the shared
parameters in cache-sized chunks. Two barriers replace all messages. Workers also compute their gradient's
norm, as needed for clipping and for the finiteness check.

`shared_memory_baseline.py WORKERS MILLION DTYPE` prints its iteration times until it is killed.
DTYPE is the gradients' type: float32 or bfloat16.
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
from harness.local_runs import LEARNING_RATE, MOMENTUM, print_timing
from programs import linear_model
from torch import Tensor, nn
from torch.optim.sgd import sgd

from backupsync.runtime.malloc_tuning import keep_freed_memory
from backupsync_client.local.child_process import request_long_time_slices
from backupsync_worker.tensors.device import copy_on_host
from backupsync_worker.tensors.gradient_push import norm_of

CHUNK: Final = 512 * 1024
"""Parameters per chunk. Smaller chunks make the threads contend for the GIL, which costs about 20 %."""
MAX_THREADS: Final = 4


def compute(rank: int, flat: Tensor, gradient: Tensor, barrier: Barrier) -> NoReturn:
    """Run a worker: wait for the parameters, then write the gradient."""
    keep_freed_memory()
    request_long_time_slices()
    torch.set_num_threads(1)
    model = linear_model.build(gradient.numel() // linear_model.PARAMETERS)
    at = 0
    for parameter in model.parameters():
        size = parameter.numel()
        parameter.data = flat[at : at + size].view_as(parameter)
        _send(parameter, gradient[at : at + size].view_as(parameter))
        at += size
    example = linear_model.examples(1024).tensors[0][rank : rank + 1]
    while True:
        barrier.wait()
        linear_model.loss(model, example).backward()  # type: ignore[no-untyped-call]
        barrier.wait()


def _send(parameter: nn.Parameter, place: Tensor) -> None:
    """Copy a gradient to shared memory as soon as backward produces it, then free it."""

    def publish(ready: Tensor) -> None:
        assert ready.grad is not None
        copy_on_host(place, ready.grad)
        norm_of(ready.grad)
        ready.grad = None

    parameter.register_post_accumulate_grad_hook(publish)  # type: ignore[no-untyped-call]


def step(flat: Tensor, gradients: list[Tensor], momentum: Tensor) -> None:
    """Apply SGD with momentum to the mean gradient, computed as the sum with a lower learning rate."""
    scratch = torch.empty(CHUNK)
    for at in range(0, flat.numel(), CHUNK):
        end = min(at + CHUNK, flat.numel())
        total = add_up([gradient[at:end] for gradient in gradients], scratch[: end - at])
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
    """Sum two or more gradients in float32."""
    if gradients[0].dtype is total.dtype:
        first, second, *others = gradients
        torch.add(first, second, out=total)
    else:
        first, *others = gradients
        total.copy_(first)
    for gradient in others:
        total += gradient
    return total


def update_threads() -> int:
    """Return the number of update threads that BackupSync's aggregator would use."""
    return min(MAX_THREADS, len(os.sched_getaffinity(0)))


def _step_share(flat: Tensor, gradients: list[Tensor], momentum: Tensor, share: slice) -> None:
    step(flat[share], [gradient[share] for gradient in gradients], momentum[share])


def run(workers: int, million: int, dtype: torch.dtype) -> NoReturn:
    """Start the workers, then sum and step in this process."""
    keep_freed_memory()
    torch.set_num_threads(1)
    size = million * linear_model.PARAMETERS
    flat, gradients = _shared(size), [_shared(size, dtype) for _ in range(workers)]
    momentum, context = torch.zeros(size), mp.get_context("fork")
    barrier = context.Barrier(workers + 1)
    count = update_threads()
    shares = [slice(size * share // count, size * (share + 1) // count) for share in range(count)]
    for rank, gradient in enumerate(gradients):
        context.Process(target=compute, args=(rank, flat, gradient, barrier)).start()
    threads = ThreadPoolExecutor(count)
    ended = time.perf_counter()
    while True:
        started_at = ended  # not after the barrier, when the workers have already started
        barrier.wait()
        barrier.wait()
        list(threads.map(partial(_step_share, flat, gradients, momentum), shares))
        ended = time.perf_counter()
        print_timing(ended - started_at)


def _shared(size: int, dtype: torch.dtype = torch.float32) -> Tensor:
    tensor: Tensor = torch.zeros(size, dtype=dtype).share_memory_()  # type: ignore[no-untyped-call]
    return tensor


if __name__ == "__main__":
    run(int(sys.argv[1]), int(sys.argv[2]), getattr(torch, sys.argv[3]))
