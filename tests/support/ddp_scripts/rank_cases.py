"""What two real DDP ranks do and report when the test chooses their permissions.

`run` starts this file once per rank. Each case must return its value in `EXPECTED` in both ranks.
"""

import json
import os
import sys
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from backupsync.inject import InjectedStep, Resource
from backupsync.protocol.wire.ddp_messages import Done, Pace
from backupsync_worker.ddp.connection import Connection
from backupsync_worker.ddp.hooks import Hooks
from backupsync_worker.ddp.reporter import Reporter
from ddp_scripts import ddp_cases

CASES, EXPECTED, ON_CPUS, ON_GPUS, ON_THE_MOCK = {}, {}, [], [], []


def case(expected, *places):
    def register(function):
        CASES[function.__name__], EXPECTED[function.__name__] = function, expected
        for place in places or (ON_CPUS,):
            place.append(function.__name__)
        return function

    return register


@dataclass
class Batch:
    values: torch.Tensor


class Normalizes(nn.BatchNorm1d):
    def forward(self, batch):
        return super().forward(batch.values)


class Rank(Connection):
    """Stands in for the aggregator, and keeps the rank's messages."""

    def __init__(self, device):
        super().__init__()
        self.device, self.number = device, dist.get_rank()
        self.permitted, self.injected, self.messages, self.warnings = False, None, [], []
        self.reporter = Reporter(self, lambda _: self.injected)

    def poll_skip_permission(self, iteration, index):
        return self.permitted

    def ask(self, ready):
        self.send(ready)
        return False

    def send(self, message):
        self.messages.append(message)

    def warn(self, warning):
        self.warnings.append(warning.message)

    def sent(self, kind):
        self.reporter.timer.synchronize()
        return [one for one in self.messages if isinstance(one, kind)]

    def wrap(self, module):
        return DistributedDataParallel(module.to(self.device))

    def gradient(self, model, *values):
        """Accumulate one pass per value, which is also its gradient, and return the all-reduced mean."""
        model.zero_grad()
        for remaining, value in zip(reversed(range(len(values))), values, strict=True):
            with model.no_sync() if remaining else nullcontext():
                (model(torch.full((1, 1), float(value), device=self.device)).sum() / len(values)).backward()
        return model.module.weight.grad.item()


@case(["2.0", "2.0", "1.0", "nan", "inf", "1.0"], ON_CPUS, ON_GPUS)
def a_loss_that_is_not_finite_reaches_all_ranks(rank):
    model, rank.permitted = rank.wrap(nn.Linear(1, 1)), rank.number == 1
    return [str(rank.gradient(model, x if rank.number else 1)) for x in (3, 3, 3, "nan", "inf", 3)]


@case([2.0] * 33 + [1.0] * 2, ON_CPUS, ON_GPUS)
def added_backup_workers_take_effect_in_all_ranks_after_two_exchanges(rank):
    model, rank.permitted, found = rank.wrap(nn.Linear(1, 1)), rank.number == 1, []
    for step in range(35):
        rank.has_backups = rank.number == 1 and step > 3
        found.append(rank.gradient(model, 1 + 2 * rank.number))
    rank.has_backups = True
    return found


@case(1.0, ON_CPUS, ON_GPUS)
def a_rank_with_more_passes_than_the_other_does_not_count_more(rank):
    model = rank.wrap(nn.Linear(1, 1))
    for _ in range(3):
        rank.gradient(model, 1, 1)
    rank.permitted = rank.number == 0
    found = rank.gradient(model, *[1] * (4 if rank.number else 1))
    assert rank.sent(Done)[-1].skipped == rank.permitted
    return found


@case([5, 6, 7], ON_CPUS, ON_GPUS)
def the_ranks_count_iterations_alike_after_uneven_inputs(rank):
    module, first = nn.Linear(1, 1).to(rank.device), rank.reporter.iteration
    model = DistributedDataParallel(module, process_group=dist.new_subgroups(1)[0])
    with model.join() if rank.device.type == "cpu" else nullcontext():
        for _ in range(3 + 2 * rank.number):
            rank.gradient(model, 1)
    del model
    model = rank.wrap(module)
    for _ in range(3):
        rank.gradient(model, 1)
    return [done.iteration - first for done in rank.sent(Done)[-3:]]


@case([2.0, 2.0, 1.0, 1.0], ON_CPUS, ON_GPUS)
def an_all_reduce_is_seen_even_if_it_takes_as_long_as_the_last(rank):
    class Reducer:
        def __init__(self, real):
            self.real = real

        def __getattr__(self, name):
            return (lambda: [7]) if name == "get_backward_stats" else getattr(self.real, name)

    model, rank.permitted = rank.wrap(nn.Linear(1, 1, bias=False)), rank.number == 1
    if rank.number:
        model.reducer = Reducer(model.reducer)
    return [rank.gradient(model, 1 + 2 * rank.number) for _ in range(4)]


@case({"size": 6, "examples": 2, "waits": [["other", 3], ["buffers", 0], ["forward", 1], ["forward", 5]]})
def a_report_has_the_size_of_the_input_and_the_waits_with_their_lines(rank):
    model, first = rank.wrap(Normalizes(3)), sys._getframe().f_lineno
    model.module.register_forward_hook(lambda *_: dist.all_reduce(torch.ones(1)))
    for _ in range(3):
        dist.barrier()
        loss = model(Batch(torch.ones(2, 3))).sum()
        dist.all_reduce(loss.detach().clone())
        logged = dist.all_reduce(loss.detach().clone(), async_op=True)
        loss.backward()
    logged.wait()
    done, lines = rank.sent(Done)[-1], {f"rank_cases.py, line {first + n}": n for n in range(9)}
    waits = [[one.place, (lines | {"running_mean": 0})[one.name]] for one in done.waits]
    return {"size": done.size, "examples": done.examples, "waits": waits}


@case([[None] * 3] * 4 + [[4, 4, 2]])
def examples_are_counted_only_if_the_input_agrees_with_the_loader(rank):
    inputs = {
        "three views": lambda batch: [torch.cat([batch] * 3)],
        "sequence first": lambda batch: [batch.transpose(0, 1)],
        "packed": lambda batch: [batch.view(1, -1, 1)],
        "two forward passes": lambda batch: [batch, batch],
        "batch first": lambda batch: [batch],
    }
    rank.reporter.loader_batch_sizes.clear()
    found = []
    for inputs_of in inputs.values():
        model = rank.wrap(nn.Linear(1, 1))
        for batch in list(torch.utils.data.DataLoader(torch.ones(10, 3, 1), 4)):
            sum(model(one).sum() for one in inputs_of(batch)).backward()
        found.append([done.examples if done.is_counted else None for done in rank.sent(Done)[-3:]])
    return found


@case(["pause", "broadcast", "forward", "pause", "barrier", "broadcast", "forward"])
def an_injected_pause_comes_with_the_data_or_else_before_the_broadcast_of_buffers(rank):
    model, order = rank.wrap(nn.BatchNorm1d(1)), []
    model.module.register_forward_pre_hook(lambda *_: order.append("forward"))
    model._sync_buffers = lambda: order.append("broadcast")
    rank.injected = InjectedStep(None, 1.0, 0.25, Resource.SLEEP, kill=False)
    with patch("backupsync_worker.ddp.reporter.pause", lambda *_, **__: order.append("pause")):
        model(torch.ones(2, 1)).sum().backward()
        batch = next(iter(torch.utils.data.DataLoader(torch.ones(2, 1), 2)))
        order.append("barrier")
        model(batch).sum().backward()
    return order


@case([["other", True], ["forward", True]], ON_THE_MOCK)
def a_gpu_reports_where_in_its_pass_it_has_waited(rank):
    import mock_cuda

    model, value = rank.wrap(nn.Linear(1, 1)), torch.ones(1, 1, device=rank.device)
    for _ in range(2):
        dist.all_reduce(value.clone())
        loss = model(value).sum()
        dist.all_reduce(value.clone())
        mock_cuda.busy(0.1)
        loss.backward()
    done = rank.sent(Done)[-1]
    return [[one.place, one.after + 0.09 < done.other + done.forward] for one in done.waits]


@case([True, False] * 3)
def a_discriminators_own_pass_can_be_skipped_although_the_generators_cannot(rank):
    generator, discriminator = rank.wrap(nn.Linear(1, 1)), rank.wrap(nn.Linear(1, 1))
    for _ in range(3):
        fake = generator(torch.ones(1, 1))
        discriminator(fake.detach()).sum().backward()
        discriminator(fake).sum().backward()
    return [done.skippable for done in rank.sent(Done)]


@case([True, False])
def only_a_function_named_zero_grad_may_read_gradients_between_micro_batches(rank):
    def zero_grad(model):
        for parameter in model.parameters():
            parameter.grad.zero_()

    def discard(model):
        for parameter in model.parameters():
            parameter.grad.zero_()

    skippable = []
    for clear in (zero_grad, discard):
        model = rank.wrap(nn.Linear(1, 1))
        for _ in range(3):
            rank.gradient(model, 1, 1)
        with model.no_sync():
            model(torch.ones(1, 1)).sum().backward()
        clear(model)
        for _ in range(3):
            rank.gradient(model, 1, 1)
        skippable.append(rank.sent(Done)[-1].skippable)
    return skippable


@case([True, False], ON_THE_MOCK)
def the_idle_time_after_our_own_wait_does_not_make_a_rank_slow(rank):
    import mock_cuda

    model = rank.wrap(nn.Linear(1, 1))
    for asks in (False, False, True, False):
        rank.pace = Pace(slow=asks)
        mock_cuda.busy(0.01)
        rank.gradient(model, 1)
    return [done.other > 0 for done in rank.sent(Done)[-2:]]


@case(False, ON_THE_MOCK)
def a_gpu_stays_in_a_collective_until_the_last_one_has_entered_it(rank):
    import mock_cuda

    dist.all_reduce(value := torch.ones(1, device=rank.device))
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    start.record()
    dist.all_reduce(value)
    mock_cuda.busy(0.5 * rank.number)
    dist.all_reduce(value)
    end.record()
    end.synchronize()
    return start.elapsed_time(end) < 490


@case(0, ON_THE_MOCK)
def consecutive_skips_record_no_new_cuda_graphs(rank):
    """Capture and replay are stubs, and the tree manager is torch's own."""
    recordings = []

    class NoGraph:
        def __init__(self, *_, **__):
            pass

        def replay(self):
            pass

    @contextmanager
    def capture(graph, pool, stream, **_):
        recordings.append(graph)
        torch.cuda.synchronize()
        with torch.cuda.stream(stream):
            torch._C._cuda_beginAllocateCurrentThreadToPool(rank.number, pool)
            yield
            torch._C._cuda_endAllocateToPool(rank.number, pool)
        torch.cuda.synchronize()

    torch.cuda.CUDAGraph, torch.cuda.graph = NoGraph, capture
    module = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1)).to(rank.device)
    model, inputs = (
        rank.wrap(torch.compile(module, backend="cudagraphs")),
        torch.ones(2, 8, device=rank.device),
    )
    for step in range(10):
        if step == 5:
            before, rank.permitted = len(recordings), rank.number == 1
        model.zero_grad()
        output = model(inputs)
        output.sum().backward()
    assert before and rank.sent(Done)[-1].skipped == rank.permitted
    return len(recordings) - before


@case(True)
def the_python_reducer_compiles_as_one_graph_and_is_told_that_nothing_is_skipped(rank):
    """It removes the hooks, so it comes last."""
    torch._dynamo.config.optimize_ddp = "python_reducer"
    model = torch.compile(rank.wrap(nn.Linear(2, 1)), backend="aot_eager", fullgraph=True)
    model(torch.ones(1, 2)).sum().backward()
    return "python_reducer" in rank.warnings[0]


def main(directory, backend, number, *names):
    device = torch.device("cuda", int(number)) if backend == "nccl" else torch.device("cpu")
    if backend == "nccl":
        torch.cuda.set_device(device)
    dist.init_process_group(backend, f"file://{directory}/store", rank=int(number), world_size=2)
    rank, found = Rank(device), {}
    hooks = Hooks(rank.reporter)
    hooks.training_data.is_trusted = True
    hooks.install()
    for name in names:
        print(name, flush=True)
        found[name] = CASES[name](rank)
        rank.reporter.timer.synchronize()
        rank.permitted, rank.injected, rank.pace = False, None, Pace(slow=False)
        rank.messages, rank.warnings = [], []
    Path(directory, f"{number}.json").write_text(json.dumps(found))
    dist.all_reduce(last := torch.zeros(1, device=device))
    os._exit(int(last.item()))


def run(directory, backend, names):
    """Return what each rank found, by case."""
    ddp_cases.run_ranks([[__file__, directory, backend, str(rank), *names] for rank in range(2)])
    found = [json.loads((directory / f"{rank}.json").read_text()) for rank in range(2)]
    return {name: [one[name] for one in found] for name in names}


if __name__ == "__main__":
    main(*sys.argv[1:])
