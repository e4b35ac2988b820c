"""A script that would train something else than it does under DDP fails with the reason and the remedy."""

import pytest
import torch
from message_facts import mentions
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
)

from backupsync.errors import ProgramError
from backupsync.runtime.exit_codes import CHIEF_STARTS_OVER, Exit
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.start import check_model

pytestmark = pytest.mark.integration

DATA = list(range(23))
FIRST_BATCH = "next(iter(prepare(model, loader)[1]))"
# Each key lists the facts that the error must mention, separated by " | ".
AT_THE_START = {
    "LBFGS evaluates the loss several times": f"kept = torch.optim.LBFGS(model.parameters()); {FIRST_BATCH}",
    "LBFGS evaluates the loss": f"{FIRST_BATCH}; torch.optim.LBFGS(model.parameters())",
    "wrapped in DataParallel": "prepare(nn.DataParallel(model))",
    "must be a torch.nn.Module": "prepare([model])",
    "trains a second model": "prepare(model); prepare(copy.deepcopy(model))",
    "the training data is a generator": "prepare(model, (batch for batch in loader))",
    "has no length": """
        class Stream(IterableDataset):
            def __iter__(self):
                return iter(data)
        prepare(model, DataLoader(Stream(), batch_size=2))
    """,
    "too few for one step of 2": f"loader = DataLoader(data, batch_size=20, drop_last=True); {FIRST_BATCH}",
    "accumulate=0: must be": "prepare(model, accumulate=0)",
    "accumulation changed from 1 to 2": f"{FIRST_BATCH}; next(iter(prepare(model, loader, accumulate=2)[1]))",
    "before prepare(model)": "backward(lambda: 0)",
    "needs the forward pass as a function": "prepare(model); backward(model(torch.ones(3)))",
    "without a new batch": "prepare(model, loader); next(iter(loader)); backward(lambda: 0)",
    "without calling backward()": "list(prepare(model, loader)[1])",
    "two loaders": "list(zip(prepare(model, loader)[1], prepare(model, DataLoader(data, 2))[1]))",
    "read in another thread": """
        from concurrent.futures import ThreadPoolExecutor
        ThreadPoolExecutor().submit(next, iter(prepare(model, loader)[1])).result()
    """,
    "step=-1: must be": "prepare(model); backward(lambda: 0, step=-1)",
    "got 16 | 8 batches | schedule": """
        torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, epochs=1, steps_per_epoch=len(loader))
        prepare(model, loader)
    """,
    "join() | manifest | optimizer": "backupsync.join()",
    "finish() is not needed with a chief": "prepare(model); backupsync.finish()",
    "ended without training": "pass",
}
IN_THE_LOOP = {
    "takes more than 1 batch(es) per step": """
        batches = iter(prepare(model, loader)[1])
        for (x, y), (other, _) in zip(batches, batches):
            backward(lambda: mse_loss(model((x + other) / 2), y))
    """,
    "SGD.step() | 1 of the 2 batches": """
        for x, y in prepare(model, loader, accumulate=2)[1]:
            backward(lambda: mse_loss(model(x), y))
            optimizer.step()
    """,
    "Twice | several times": """
        class Twice(torch.optim.SGD):
            def step(self, closure):
                closure(), closure()
        Twice(prepare(model).parameters()).step(lambda: backward(lambda: model(torch.randn(3)).sum()))
    """,
    "SGD.step() | during | backward": """
        model[0].weight.register_post_accumulate_grad_hook(lambda _: optimizer.step())
        for x, y in prepare(model, loader)[1]:
            backward(lambda: mse_loss(model(x), y))
    """,
    "a forward pass outside the function": """
        for x, y in prepare(model := nn.Linear(3, 1), loader)[1]:
            output = model(x)
            backward(lambda: mse_loss(output, y))
    """,
    "calls loss.backward() itself": """
        for x, y in prepare(model, loader)[1]:
            backward(lambda: mse_loss(model(x), y))
            model(x).square().mean().backward()
    """,
    "changes | not part of the model": """
        teacher = copy.deepcopy(model).requires_grad_(False)
        for x, y in prepare(model, loader)[1]:
            backward(lambda: mse_loss(model(x), y + teacher(x)))
            optimizer.step()
            teacher.load_state_dict(model.state_dict())
    """,
    "between two steps": """
        for x, y in prepare(model, loader)[1]:
            backward(lambda: mse_loss(model(x), y))
            model[0].weight.grad.norm()
    """,
    "ended | 1 steps | chief continues": """
        for x, y in prepare(model, loader)[1]:
            backward(lambda: mse_loss(model(x), y))
            if not is_chief():
                break
    """,
    "step 5 | chief | step 0": """
        for x, y in prepare(model, loader)[1]:
            backward(lambda: mse_loss(model(x), y), step=0 if is_chief() else 5)
    """,
}


@pytest.mark.parametrize("facts", AT_THE_START)
def test_the_chief_refuses_before_its_first_step(facts, scripts):
    code, output = scripts.as_chief(AT_THE_START[facts])
    assert mentions(output, *facts.split(" | "))
    assert code == Exit.BAD_INPUT


@pytest.mark.parametrize("facts", IN_THE_LOOP)
def test_a_mistake_in_the_loop_fails_the_job(facts, scripts):
    assert mentions(scripts.failure(IN_THE_LOOP[facts]), *facts.split(" | "))


@pytest.mark.parametrize(("step", "cause"), [(0, "has not resumed from"), (None, "does not pass step=")])
def test_a_restarted_chief_does_not_start_over(scripts, step, cause):
    code, output = scripts.as_chief(f"prepare(model); backward(lambda: 0, step={step})", resume=True)
    assert CHIEF_STARTS_OVER in output
    assert cause in output
    assert code == Exit.BAD_INPUT


def test_prepare_needs_a_job_with_a_chief(scripts):
    code, output = scripts.as_chief("prepare(model)", has_chief=False)
    assert "spec.program.chief: is not set" in output
    assert code == Exit.BAD_INPUT


@pytest.mark.parametrize("name", ["FullyShardedDataParallel", "FSDPModule", "DeepSpeedEngine"])
def test_a_sharded_submodule_is_refused(name):
    """The real wrappers need a process group, and are recognized by the name of a base class."""
    wrapped = type("Wrapped", (type(name, (torch.nn.Module,), {}),), {})
    with pytest.raises(ProgramError, match="wrapped in Wrapped"):
        check_model(torch.nn.Sequential(wrapped()))


def test_ddp_is_refused(scripts):
    code, output = scripts.as_chief("""
        import torch.distributed as dist
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        prepare(nn.parallel.DistributedDataParallel(model))
    """)
    assert "wrapped in DistributedDataParallel" in output
    assert code == Exit.BAD_INPUT


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("processes", [1, 2, 3, 8])
def test_an_epoch_has_the_length_that_it_has_under_ddp(processes, drop_last):
    ddp = DataLoader(DATA, 4, sampler=DistributedSampler(DATA, processes, 0), drop_last=drop_last)
    for loader in (ddp, DataLoader(DATA, 4, shuffle=True, drop_last=drop_last)):
        assert TrainingData.of(loader).shuffle
        assert TrainingData.of(loader).steps_per_epoch(processes, 1) == len(ddp)


def test_a_job_that_a_worker_fails_does_not_warn_about_resuming(scripts):
    scripts.failure("""
        prepare(model)
        for step in range(4):
            backward(lambda: model(torch.randn(3)).sum() if step < 2 else "no loss")
            optimizer.step()
    """)
    assert "CannotResume" not in scripts.job.home.events_file.read_text()
