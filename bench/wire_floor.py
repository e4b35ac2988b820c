"""The same work over ZeroMQ without a protocol: gradients, their bytes, sum, step, and the parameters' bytes.

Nobody is chosen, missed or told anything; nothing is put together, and a message says no more than which
tensor it holds. A gradient leaves from where backward has put it, as soon as it is there, and its norm is
taken, by which one clips it. Whoever averages what others send looks whether it is finite. Once all have
come, a parameter is sent to all workers as soon as it is stepped. They copy it to where the model has it:
whatever looks at a parameter sees it change, and the last bits of a product depend on the addresses.

`python bench/wire_floor.py ENDPOINT PROGRAM WORKERS MILLION DTYPE` tells of its iterations until it is ended;
gradients travel in that type (float32, bfloat16).
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NoReturn

import numpy as np
import torch
import wide
import zmq
from floor import step, threads_of_the_step
from raw_zmq import connected, gather
from runs import tell
from torch import Tensor

from backupsync_client.local.scheduling import keep_the_cpu_longer
from backupsync_worker.tensors.gradient import norm_of


def compute(endpoint: str, program: str, million: int, dtype: torch.dtype) -> NoReturn:
    """Be a worker: take the parameters, send the gradient of each as soon as backward has made it."""
    keep_the_cpu_longer()
    torch.set_num_threads(1)
    trained: wide.Wide = getattr(wide, program)(million)
    model, batch = trained.model(), [wide.examples(1).tensors[0]]
    hub, places = connected(endpoint), list(model.parameters())
    for number, parameter in enumerate(places):
        parameter.register_post_accumulate_grad_hook(partial(_send, hub, number, dtype))  # type: ignore[no-untyped-call]
    while True:
        for place in places:
            _flat(place)[:] = np.frombuffer(hub.recv(copy=False).buffer, dtype=np.uint8)
        trained.loss(model, batch).backward()  # type: ignore[no-untyped-call]


def serve(endpoint: str, program: str, workers: int, million: int, dtype: torch.dtype) -> NoReturn:
    """Be the process that sums and steps."""
    torch.set_num_threads(1)
    hub, routes = gather(endpoint, workers, compute, program, million, dtype)
    parameters = [parameter.data.view(-1) for parameter in wide.build(million).parameters()]
    momenta = [torch.zeros_like(parameter) for parameter in parameters]

    def publish(parameter: Tensor) -> None:
        for route in routes:
            hub.send_multipart([route, _flat(parameter)], copy=False)

    threads = ThreadPoolExecutor(threads_of_the_step())
    for parameter in parameters:
        publish(parameter)
    while True:
        began = time.perf_counter()
        gradients: list[list[Tensor]] = [[] for _ in parameters]
        for _ in range(workers * len(parameters)):
            _, number, payload = hub.recv_multipart(copy=False)
            gradient = torch.frombuffer(payload.buffer, dtype=dtype)
            if not gradient.sum().isfinite():
                raise ValueError("a gradient is not finite")
            gradients[int(number.bytes)].append(gradient)
        for parameter, _ in zip(parameters, threads.map(step, parameters, gradients, momenta), strict=True):
            publish(parameter)
        tell(time.perf_counter() - began)


def _send(hub: "zmq.Socket[bytes]", number: int, dtype: torch.dtype, parameter: Tensor) -> None:
    assert parameter.grad is not None
    norm_of(parameter.grad)
    hub.send_multipart([b"%d" % number, _flat(parameter.grad.to(dtype))], copy=False)
    parameter.grad = None


def _flat(tensor: Tensor) -> "np.ndarray[tuple[int], np.dtype[np.uint8]]":
    """Its memory."""
    return tensor.detach().contiguous().view(-1).view(torch.uint8).numpy()


if __name__ == "__main__":
    where, what, count, size, kind = sys.argv[1:]
    serve(where, what, int(count), int(size), getattr(torch, kind))
