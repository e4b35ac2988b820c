"""A minimal baseline over ZeroMQ: send gradients, sum them, step and send parameters, with no protocol.

Each gradient is sent without a copy as soon as backward produces it, and its norm is computed as for
clipping. The server checks that gradients are finite, and sends each parameter as soon as it is updated.
Workers copy it in place, because references must see the change and the last bits of a product depend on its
addresses.

`zmq_baseline.py ENDPOINT PROGRAM WORKERS MILLION DTYPE` prints its iteration times until it is
killed. DTYPE is the gradients' type: float32 or bfloat16.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NoReturn

import numpy as np
import torch
import zmq
from harness.local_runs import print_timing
from programs import linear_model
from torch import Tensor

from backupsync_client.local.child_process import request_long_time_slices
from backupsync_worker.tensors.gradient_push import norm_of
from baselines.raw_zmq import connected, gather
from baselines.shared_memory_baseline import step, update_threads


def compute(endpoint: str, program: str, million: int, dtype: torch.dtype) -> NoReturn:
    """Run a worker: receive the parameters, and send each gradient as soon as backward produces it."""
    request_long_time_slices()
    torch.set_num_threads(1)
    trained: linear_model.LinearStack = getattr(linear_model, program)(million)
    model, batch = trained.model(), [linear_model.examples(1).tensors[0]]
    server, places = connected(endpoint), list(model.parameters())
    for number, parameter in enumerate(places):
        parameter.register_post_accumulate_grad_hook(partial(_send, server, number, dtype))  # type: ignore[no-untyped-call]
    while True:
        for place in places:
            _flat(place)[:] = np.frombuffer(server.recv(copy=False).buffer, dtype=np.uint8)
        trained.loss(model, batch).backward()  # type: ignore[no-untyped-call]


def serve(endpoint: str, program: str, workers: int, million: int, dtype: torch.dtype) -> NoReturn:
    """Run the server, which sums and steps."""
    torch.set_num_threads(1)
    server, routes = gather(endpoint, workers, compute, program, million, dtype)
    parameters = [parameter.data.view(-1) for parameter in linear_model.build(million).parameters()]
    momenta = [torch.zeros_like(parameter) for parameter in parameters]

    def publish(parameter: Tensor) -> None:
        for route in routes:
            server.send_multipart([route, _flat(parameter)], copy=False)

    threads = ThreadPoolExecutor(update_threads())
    for parameter in parameters:
        publish(parameter)
    while True:
        started_at = time.perf_counter()
        gradients: list[list[Tensor]] = [[] for _ in parameters]
        for _ in range(workers * len(parameters)):
            _, number, payload = server.recv_multipart(copy=False)
            gradient = torch.frombuffer(payload.buffer, dtype=dtype)
            if not gradient.sum().isfinite():
                raise ValueError("a gradient is not finite")
            gradients[int(number.bytes)].append(gradient)
        for parameter, _ in zip(parameters, threads.map(step, parameters, gradients, momenta), strict=True):
            publish(parameter)
        print_timing(time.perf_counter() - started_at)


def _send(server: "zmq.Socket[bytes]", number: int, dtype: torch.dtype, parameter: Tensor) -> None:
    assert parameter.grad is not None
    norm_of(parameter.grad)
    server.send_multipart([b"%d" % number, _flat(parameter.grad.to(dtype))], copy=False)
    parameter.grad = None


def _flat(tensor: Tensor) -> "np.ndarray[tuple[int], np.dtype[np.uint8]]":
    """Return the tensor's bytes."""
    return tensor.detach().contiguous().view(-1).view(torch.uint8).numpy()


if __name__ == "__main__":
    where, what, count, size, kind = sys.argv[1:]
    serve(where, what, int(count), int(size), getattr(torch, kind))
