"""Trains many kinds of DDP scripts with chosen passes skipped, and one process on the computed mini-batches.

`run` starts this file once per rank. Each rank trains all cases, and stores what it found.
"""

import gc
import os
import sys
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import forked_python
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from backupsync_worker.ddp.connection import Connection
from backupsync_worker.ddp.hooks import Hooks
from backupsync_worker.ddp.reporter import Reporter

STEPS = 7
CASES = {}


class Plain(nn.Module):
    """A model, and how a script trains it."""

    ddp_options = {}
    micro_batches, no_sync, set_to_none = 1, True, True
    dtype, tolerance = torch.float64, 1e-12
    skips, warning = True, ""
    """Whether any pass is skipped, and a part of the warning, if there is one."""
    step = rank = 0

    def __init_subclass__(cls):
        CASES[cls.__name__] = cls

    def __init__(self):
        super().__init__()
        self.first, self.middle, self.last = nn.Linear(4, 8), nn.Linear(8, 8), nn.Linear(8, 1)

    def forward(self, x):
        hidden = self.first(x).tanh()
        self.activations = [StorageWeakRef(hidden.untyped_storage())]
        return self.last(self.block(hidden))

    def block(self, hidden):
        return self.middle(hidden).tanh()

    def wrap(self):
        return DistributedDataParallel(self, bucket_cap_mb=1e-4, **self.ddp_options)

    def optimizer(self):
        return torch.optim.SGD(self.parameters(), 0.05, momentum=0.9, weight_decay=0.1)

    def loss(self, model, x):
        self.output = model(x)
        return (self.output - x.sum(-1, keepdim=True)).square().mean()

    def backward(self, loss):
        loss.backward()

    def update(self, optimizer):
        optimizer.step()
        optimizer.zero_grad(set_to_none=self.set_to_none)

    def context(self, model):
        return nullcontext()

    def batch(self, step, micro, rank):
        self.step, self.rank = step, rank
        generator = torch.Generator().manual_seed(100 * step + 10 * micro + rank)
        return torch.randn(5, 3, 4, generator=generator, dtype=self.dtype).to(self.last.weight.device)


CASES["Plain"] = Plain


class BucketViews(Plain):
    ddp_options, set_to_none = {"gradient_as_bucket_view": True}, False


class StaticGraph(Plain):
    ddp_options = {"static_graph": True}


class UnusedParameters(Plain):
    """Only rank 1 uses the middle layer, so weight decay must spare it when that rank skips."""

    ddp_options = {"find_unused_parameters": True}

    def block(self, hidden):
        return super().block(hidden) if self.rank == 1 else hidden


class Accumulation(Plain):
    micro_batches = 3


class AccumulationIntoZeros(BucketViews):
    micro_batches = 3


class AccumulationWithUnusedParameters(UnusedParameters):
    micro_batches = 3


class AccumulationWithoutNoSync(Plain):
    micro_batches, no_sync = 3, False


class AccumulationWithoutNoSyncInBuckets(BucketViews):
    micro_batches, no_sync = 3, False


class LeftoverGradient(Plain):
    def update(self, optimizer):
        optimizer.step()
        for parameter in self.parameters():
            if parameter.grad is not None:
                parameter.grad *= 0.5


class LeftoverInUnusedParameter(LeftoverGradient):
    ddp_options, warning = {"find_unused_parameters": True}, "does not use"

    def block(self, hidden):
        return super().block(hidden) if self.step % 2 else hidden


class AveragingHook(Plain):
    def wrap(self):
        model = super().wrap()
        model.register_comm_hook(None, default_hooks.allreduce_hook)
        return model


class GradScaler(Plain):
    dtype, tolerance, scaler = torch.float32, 1e-5, None

    def backward(self, loss):
        self.scaler = self.scaler or torch.amp.GradScaler(loss.device.type)
        self.scaler.scale(loss).backward()

    def update(self, optimizer):
        self.scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(self.parameters(), 2.0)
        self.scaler.step(optimizer)
        self.scaler.update()
        optimizer.zero_grad()


class Checkpointing(Plain):
    reentrant = False

    def block(self, hidden):
        return checkpoint(super().block, hidden, use_reentrant=self.reentrant)


class ReentrantCheckpointing(Checkpointing):
    reentrant, micro_batches = True, 2


class FrozenEmbeddings(Plain):
    """As in LoRA with reentrant checkpointing, the graph shows a new leaf and none of the parameters."""

    def forward(self, x):
        return checkpoint(super().forward, x.clone().requires_grad_(), use_reentrant=True)


class InPlaceActivation(Plain):
    def block(self, hidden):
        hidden = self.middle(hidden).relu_()
        self.activations.append(StorageWeakRef(hidden.untyped_storage()))
        return hidden


class Compiled(Plain):
    activations = ()

    def forward(self, x):
        return self.last(self.block(self.first(x)))

    def wrap(self):
        return torch.compile(DistributedDataParallel(self), backend="aot_eager")


class ZeroRedundancy(Plain):
    def wrap(self):
        from torch.distributed.optim import ZeroRedundancyOptimizer

        options = {"lr": 0.05, "momentum": 0.9, "weight_decay": 0.1}
        self.optimizer = lambda: ZeroRedundancyOptimizer(self.parameters(), torch.optim.SGD, **options)
        return super().wrap()


class CollectiveBeforeBackward(Plain):
    def backward(self, loss):
        dist.all_reduce(loss.detach().clone())
        loss.backward()


class UnrelatedBackwardInOneRank(Plain):
    def backward(self, loss):
        if self.rank == 0:
            torch.ones(2, requires_grad=True).square().sum().backward()
        loss.backward()


class TwoForwardPasses(Plain):
    def loss(self, model, x):
        return super().loss(model, x) + super().loss(model, 2 * x)


class AutogradGrad(Plain):
    def loss(self, model, x):
        probe = x.clone().requires_grad_()
        (direction,) = torch.autograd.grad(self(probe).sum(), probe)
        return super().loss(model, x + 0.1 * direction)


class ParameterHook(Plain):
    def optimizer(self):
        # It doubles a gradient, but turns zeros into NaN.
        self.last.weight.register_hook(lambda gradient: 2 * gradient * gradient.norm() / gradient.norm())
        return super().optimizer()


class Identity(torch.autograd.Function):
    @staticmethod
    def forward(context, x, in_backward):
        context.in_backward = in_backward
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        context.in_backward(gradient.clone())
        return gradient, None


class CustomFunctionBeginsLater(Plain):
    warning = "IdentityBackward"

    def block(self, hidden):
        return super().block(Identity.apply(hidden, torch.sum) if self.step >= 2 else hidden)


class CollectiveBeginsLater(Plain):
    warning = "communicates"

    def block(self, hidden):
        return super().block(Identity.apply(hidden, dist.all_reduce) if self.step >= 4 else hidden)


class CollectiveInBackward(Plain):
    skips, warning = False, "communicates with other ranks, in IdentityBackward (ddp_cases.py, line"

    def block(self, hidden):
        return super().block(Identity.apply(hidden, self.communicate))

    def communicate(self, tensor):
        dist.all_reduce(tensor)


class PointToPointInBackward(CollectiveInBackward):
    def communicate(self, tensor):
        rank, size = dist.get_rank(), dist.get_world_size()
        sent = dist.isend(tensor, (rank + 1) % size)
        dist.recv(tensor.clone(), (rank - 1) % size)
        sent.wait()


class CollectiveInParameterHook(Plain):
    skips, warning = False, "communicates"

    def optimizer(self):
        self.middle.weight.register_hook(lambda gradient: dist.all_reduce(gradient.clone()))
        return super().optimizer()


class LeftoverWithNoSync(LeftoverGradient):
    micro_batches, skips, warning = 2, False, "with and without no_sync"


class LocalGradientIsUsed(Plain):
    """Like sharpness-aware minimization, which discards the gradient of its pass under no_sync()."""

    micro_batches, skips, warning = 2, False, "under no_sync"

    def batch(self, step, micro, rank):
        self.zero_grad()
        return super().batch(step, micro, rank)


class LocalGradientIsRead(Plain):
    """Adversarial training moves the weights along the gradient of its first pass."""

    micro_batches, skips, warning = 2, False, "under no_sync"

    def batch(self, step, micro, rank):
        if micro and step % 3 == 0:
            self.first.bias.data += 0.01 * self.first.bias.grad / self.first.bias.grad.norm()
        return super().batch(step, micro, rank)


class BackwardInsideForward(Plain):
    """Lightning's manual optimization decides inside forward whether to all-reduce."""

    micro_batches, no_sync, models = 3, "inside", ()

    def wrap(self):
        self.models = [super().wrap()]
        return self.models[0]

    def batch(self, step, micro, rank):
        self.synchronizes = micro == 2
        return super().batch(step, micro, rank)

    def loss(self, model, x):
        model.require_backward_grad_sync = True
        return model(x)

    def forward(self, x):
        loss = super().loss(super().forward, x)
        for model in self.models:
            model.require_backward_grad_sync = self.synchronizes
            if self.synchronizes:
                model.reducer.prepare_for_backward([])
            (loss / 3).backward()
            model.require_backward_grad_sync = False
        return loss

    def backward(self, loss):
        if not self.models:
            loss.backward()


class TwoBackwardPassesInsideForward(BackwardInsideForward):
    micro_batches, skips, warning = 1, False, "another backward pass"

    def forward(self, x):
        self.synchronizes = False
        super().forward(x)
        self.synchronizes = True
        return super().forward(2 * x)


class BackwardInAnotherThread(Plain):
    skips, warning = False, "another thread"

    def backward(self, loss):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(loss.backward).result()


class EarlierModelIsCollected(Plain):
    earlier = None

    def wrap(self):
        self.earlier = [DistributedDataParallel(nn.Linear(1, 1))]
        self.earlier[0](torch.ones(1))
        return super().wrap()

    def backward(self, loss):
        if self.earlier:
            loss.register_hook(lambda _: (self.earlier.clear(), gc.collect())[0])
        loss.backward()


class ParameterOutsideDdp(Plain):
    skips, warning = False, "outside the DDP model"

    def wrap(self):
        self.first, self.middle = DistributedDataParallel(self.first), self.middle.requires_grad_(False)
        return self


class HiddenParameterOutsideDdp(ParameterOutsideDdp):
    def forward(self, x):
        return checkpoint(self.last, self.first(x), use_reentrant=True)


class TwoModelsInOneLoss(Plain):
    skips, warning = False, "several DDP models, which wrap Linear and Linear"

    def wrap(self):
        self.first, self.middle = DistributedDataParallel(self.first), DistributedDataParallel(self.middle)
        self.last.requires_grad_(False)
        return self


class TwoModelsInTurn(Plain):
    micro_batches, no_sync, activations, models = 2, False, (), None

    def wrap(self):
        self.models = [DistributedDataParallel(self.first), DistributedDataParallel(self.last)]
        return self

    def batch(self, step, micro, rank):
        self.turn = micro
        return super().batch(step, micro, rank)

    def forward(self, x):
        first, last = self.models or (self.first, self.last)
        return last(x.repeat(1, 1, 2)) if self.turn else first(x)


class InputGradient(Plain):
    skips, warning = False, "of shape (5, 3, 4) outside the DDP model"

    def loss(self, model, x):
        self.input = x.requires_grad_()
        return super().loss(model, x)


class ActivationGradient(Plain):
    skips, warning = False, "retain_grad"

    def backward(self, loss):
        self.output.retain_grad()
        loss.backward()
        assert self.output.grad is not None


class ActivationHook(Plain):
    skips, warning = False, "with a hook"

    def backward(self, loss):
        gradients = []
        self.output.register_hook(gradients.append)
        loss.backward()
        assert gradients


class HookThatIgnoresItsGradient(Plain):
    """Fabric puts such a hook on every output."""

    def backward(self, loss):
        self.output.register_hook(partial(lambda flag, *_: None, True))
        loss.backward()


class HookThatNamesItsGradient(Plain):
    """Only the name of the argument counts, although this hook ignores it too."""

    skips, warning = False, "with a hook"

    def backward(self, loss):
        self.output.register_hook(lambda gradient: None)
        loss.backward()


class CollectiveInHookBeginsLater(Plain):
    warning = "communicates"

    def backward(self, loss):
        if self.step >= 4:
            self.output.register_hook(lambda _: dist.barrier())
        loss.backward()


class TwoBackwardPasses(Plain):
    skips, warning = False, "retain_graph"

    def backward(self, loss):
        loss.backward(retain_graph=True)
        loss.backward()


class SparseGradients(Plain):
    skips, warning = False, "module middle has sparse gradients"

    def __init__(self):
        super().__init__()
        self.middle = nn.Embedding(2, 8, sparse=True)

    def block(self, hidden):
        return hidden + self.middle((hidden[..., 0] > 0).long())

    def optimizer(self):
        return torch.optim.SGD(self.parameters(), 0.05)


class Join(Plain):
    skips, warning = False, "join()"

    def context(self, model):
        return model.join()


class Subgroup(Plain):
    skips, warning = False, "process group"

    def wrap(self):
        return DistributedDataParallel(self, process_group=dist.new_subgroups(1)[0])


class OptimizerInBackward(Plain):
    skips, warning = False, "first.bias inside the backward pass"

    def wrap(self):
        optimizer = torch.optim.SGD([self.first.bias], 0.05)
        self.first.bias.register_post_accumulate_grad_hook(lambda _: optimizer.step())
        return super().wrap()


class PowerSgd(Plain):
    skips, warning = False, "powerSGD_hook"

    def wrap(self):
        model = DistributedDataParallel(self)
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=1)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
        return model


class ScriptedAggregator(Connection):
    """Permits whatever the case has chosen, and keeps the rank's messages."""

    permitted, skipped, warnings = False, False, None

    def poll_skip_permission(self, iteration, index):
        return self.permitted

    def warn(self, warning):
        cause = warning.fact.partition(" (ddp_cases.py")[0]
        if not any(known.startswith(cause) for known in self.warnings):  # it may show at several lines
            self.warnings.add(warning.fact)

    def on_done(self, done):
        self.skipped = done.skipped


def build(kind, device):
    torch.manual_seed(0)
    return kind().to(device, kind.dtype)


def weights(case):
    return torch.cat([parameter.detach().cpu().flatten() for parameter in case.parameters()])


def train(case, reporter, *, permits):
    """Return the weights, the skipped passes, and whether those have freed their activations."""
    model, rank, size, aggregator = case.wrap(), dist.get_rank(), dist.get_world_size(), reporter.connection
    optimizer, skipped, freed = case.optimizer(), [], True
    with case.context(model):
        for step in range(STEPS - (rank if isinstance(case, Join) else 0)):
            for micro in range(case.micro_batches):
                aggregator.permitted, aggregator.skipped = (
                    permits and (step + micro // 2) % size == rank,
                    False,
                )
                local = case.no_sync is True and micro < case.micro_batches - 1
                with model.no_sync() if local else nullcontext():
                    case.backward(
                        loss := case.loss(model, case.batch(step, micro, rank)) / case.micro_batches
                    )
                reporter.timer.synchronize()
                if aggregator.skipped:
                    skipped.append((step, micro, rank))
                    freed &= loss.requires_grad and all(one.expired() for one in case.activations)
            case.update(optimizer)
    return weights(case), skipped, freed


def train_alone(case, skipped):
    """Train without DDP, on the mean of the mini-batches that were computed for each all-reduce."""
    optimizer, micro_batches = case.optimizer(), list(range(case.micro_batches))
    for step in range(STEPS):
        for group in [micro_batches] if case.no_sync else [[micro] for micro in micro_batches]:
            passes = [(step, micro, rank) for micro in group for rank in range(dist.get_world_size())]
            computed = [one for one in passes if one not in skipped]
            for one in computed:
                share = len(group) / case.micro_batches / len(computed)
                case.backward(case.loss(case, case.batch(*one)) * share)
        case.update(optimizer)
    return weights(case)


def main(directory, backend, rank, size, *names):
    device = torch.device("cuda", int(rank)) if backend == "nccl" else torch.device("cpu")
    if backend == "nccl":
        torch.cuda.set_device(device)
    dist.init_process_group(backend, f"file://{directory}/store", rank=int(rank), world_size=int(size))
    aggregator = ScriptedAggregator()
    reporter, found = Reporter(aggregator, on_done=aggregator.on_done), {}
    for name in names:
        found[name] = {"plain": train(build(CASES[name], device), reporter, permits=False)[0]}
    hooks = Hooks(reporter)
    hooks.training_data.is_trusted = True
    hooks.install()
    for name, result in found.items():
        print(name, flush=True)
        kind, aggregator.warnings = CASES[name], set()
        result["on_time"] = train(build(kind, device), reporter, permits=False)[0]
        result["weights"], own, result["freed"] = train(build(kind, device), reporter, permits=True)
        marks = torch.zeros(STEPS, kind.micro_batches, int(size))
        for one in own:
            marks[one] = 1
        dist.all_reduce(marks := marks.to(device))
        result["skipped"] = [tuple(one) for one in marks.cpu().nonzero().tolist()]
        result["warnings"] = sorted(aggregator.warnings)
        if kind.skips:
            result["alone"] = train_alone(build(kind, device), result["skipped"])
    torch.save(found, Path(directory, f"{rank}.pt"))
    dist.all_reduce(last := torch.zeros(1, device=device))
    os._exit(int(last.item()))


def run_ranks(commands):
    """Run Python with each of these argument lists, and end all once one has failed."""
    support = str(Path(__file__).parents[1])
    python_path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), support]))
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": python_path}
    ranks = [forked_python.Popen([sys.executable, *command], env=environment) for command in commands]
    with ThreadPoolExecutor(len(ranks)) as pool:
        try:
            assert all(ended.result() == 0 for ended in as_completed(pool.submit(one.wait) for one in ranks))
        finally:
            for rank in ranks:
                rank.kill()


def run(directory, backend, size, names):
    """Return what each rank found, by case."""
    run_ranks([[__file__, directory, backend, str(rank), str(size), *names] for rank in range(size)])
    found = [torch.load(directory / f"{rank}.pt") for rank in range(size)]
    return {name: [one[name] for one in found] for name in names}


def check(name, ranks):
    """Assert that the case trained as one process would on the computed passes, or else as plain DDP."""
    kind = CASES[name]
    for rank in ranks:
        assert torch.equal(rank["on_time"], rank["plain"])
        assert bool(rank["skipped"]) == kind.skips, rank["warnings"]
        if kind.skips:
            assert torch.equal(rank["weights"], ranks[0]["weights"])
            torch.testing.assert_close(rank["weights"], rank["alone"], atol=kind.tolerance, rtol=0)
            assert not torch.allclose(rank["weights"], rank["plain"], atol=1e-4)
            # Older versions of torch give no access to the inputs of a checkpoint.
            hidden = kind is Checkpointing and not hasattr(torch._C._autograd.SavedTensor, "unpack_hook")
            assert rank["freed"] or hidden
        else:
            assert torch.equal(rank["weights"], rank["plain"])
    warnings = {warning for rank in ranks for warning in rank["warnings"]}
    assert [kind.warning in warning for warning in warnings] == [True] * bool(kind.warning), warnings


if __name__ == "__main__":
    main(*sys.argv[1:])
