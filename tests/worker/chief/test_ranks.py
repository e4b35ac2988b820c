"""A script sees the rank and the world size of torchrun, or the job says what to change."""

import pytest
from message_facts import mentions

from backupsync import reasons
from backupsync.runtime.exit_codes import Exit
from backupsync.trace import Noticed

from .small_scripts import PRELUDE

pytestmark = [pytest.mark.integration, pytest.mark.frameworks]

pytest.importorskip("accelerate")

SIZE, RANK, SCHEDULE = reasons.WORLD_SIZE_IS_ONE, reasons.RANK_ZERO_ON_WORKERS, reasons.SCHEDULE_IS_LONGER
IMPORTS = """
import torch.distributed as dist
from accelerate import Accelerator, PartialState
from torch.optim.lr_scheduler import *
"""
FIRST_LINE = f"train.py, line {(PRELUDE + IMPORTS).count(chr(10)) + 1}"
TRAIN = """
assert all(zero == is_chief() for zero in zeros), zeros
for x, y in prepare(model, loader)[1]:
    backward(lambda: mse_loss(model(x), y))
    optimizer.step()
torch.save(result, "result.pt")
"""


def warnings_of(scripts, lines):
    output = scripts.as_chief(IMPORTS + lines).output
    assert "ended without training" in output
    return {reason for reason in (SIZE, RANK, SCHEDULE) if reason in output}


OPTIONAL_DDP = """\
processes, rank = int(os.environ.get("WORLD_SIZE", 1)), int(os.environ.get("RANK", 0))
def distributed():
    return dist.is_available() and dist.is_initialized()
def get_rank():
    if not distributed():
        return 0
    return dist.get_rank()
if rank == 0:
    Path("prepared").touch()
if processes > 1 or distributed():
    dist.init_process_group("gloo")
    dist.barrier()
assert Path("prepared").exists()
loader = DataLoader(data, 4, sampler=DistributedSampler(data, processes, rank))
accelerator = Accelerator(cpu=True)
zeros = [
    rank == 0,
    get_rank() == 0,
    (dist.get_rank() if dist.is_initialized() else 0) == 0,
    os.getenv("LOCAL_RANK", "0") == "0",
    accelerator.process_index == 0,
    PartialState().local_process_index == 0,
    accelerator.is_local_main_process,
    bool(accelerator.on_process(lambda: True, 0)()),
]
result = processes
"""


def test_optional_ddp_stays_off_with_a_warning_and_only_the_chief_has_rank_zero(scripts):
    assert scripts.train(IMPORTS + OPTIONAL_DDP + TRAIN, workers=2) == 1
    assert scripts.warnings == {SIZE, RANK, reasons.RANK_ONE_ON_WORKERS}  # workers fail as rank 0 first
    assert mentions(str(scripts.job.lines(Noticed)), FIRST_LINE, "backupsync.world_size()", "--ddp")


PORTED = """
zeros = [os.environ["RANK"] == "0", os.environ["LOCAL_RANK"] == "0", dist.get_rank() == 0]
loader = DataLoader(data, 4, sampler=DistributedSampler(data))
prepare(model, loader)[1].sampler.set_epoch(0)
dist.barrier()
names, number = ["run" if is_chief() else None], torch.tensor(7 * is_chief())
dist.broadcast_object_list(names)
dist.broadcast(number, src=0)
assert (names, number) == (["run"], 7)
result = [backupsync.world_size(), dist.get_world_size(), os.environ["WORLD_SIZE"], len(list(loader.sampler))]
"""


def test_a_ported_script_keeps_its_ranks_sampler_barriers_and_broadcasts(scripts):
    assert scripts.train(IMPORTS + PORTED + TRAIN + "dist.destroy_process_group()", workers=2) == [
        2,
        2,
        "2",
        32,
    ]
    assert scripts.warnings == {reasons.RANK_ONE_ON_WORKERS}


@pytest.mark.parametrize("part", ["rows[rank::size]", "shares.share(rows, rank, size)", "rows[low:high]"])
def test_a_script_that_selects_data_by_rank_keeps_all_of_it(part, scripts):
    (scripts.job.directory / "shares.py").write_text("def share(rows, rank, size): return rows[rank::size]")
    lines = f"""
import shares
rank, size, zeros = int(os.getenv("RANK", 0)), int(os.getenv("WORLD_SIZE", 1)), []
rows = data.tensors[0]
{"low, high = rank * 32 // size, (rank + 1) * 32 // size" if "low" in part else ""}
assert len({part}) == 32
result = rank == 0
"""
    assert scripts.train(lines + TRAIN)
    assert scripts.warnings == {RANK}


def test_lightning_and_fabric_know_the_rank_before_a_trainer_exists(scripts):
    pytest.importorskip("lightning")
    lines = """
from lightning import Fabric, Trainer
from lightning.pytorch.utilities import rank_zero_only
zeros, fabric = [bool(rank_zero_only(lambda: True)())], Fabric(accelerator="cpu")
zeros += [fabric.is_global_zero, fabric.global_rank == 0]
result = zeros = [*zeros, Trainer(strategy="backupsync").local_rank == 0]
"""
    assert scripts.train(lines + TRAIN) == [True] * 4


REPLACEMENTS = {
    "dist.init_process_group('gloo')": "init_process_group",
    "dist.init_process_group('gloo', store=dist.HashStore(), rank=0, world_size=2)": "init_process_group",
    "nn.parallel.DistributedDataParallel(model)": "backupsync.prepare()",
    "model.module": "the model itself",
    "model.no_sync()": "accumulate=",
    "prepare(model, loader)[1].sampler.set_epoch(0)": "shuffles",
    "dist.all_reduce(torch.ones(1))": "backupsync.log()",
    "dist.broadcast(torch.ones(1), 1)": "backupsync.broadcast()",
    "data[dist.get_rank() :: dist.get_world_size()]": "backupsync.world_size()",
}


@pytest.mark.parametrize("line", REPLACEMENTS)
def test_other_ddp_code_fails_with_its_line_and_its_replacement(line, scripts):
    code, output = scripts.as_chief(IMPORTS + line)
    assert mentions(output, FIRST_LINE, REPLACEMENTS[line], "--ddp")
    assert code == Exit.BAD_INPUT


ONE_PROCESS = {
    "rank = int(os.getenv('RANK', -1)); assert rank == -1; main = rank in (-1, 0)": {RANK},
    "if 'RANK' in os.environ: sys.exit(os.environ['WORLD_SIZE'])": {SIZE, RANK},
    "try: sys.exit(os.environ['WORLD_SIZE'])\nexcept KeyError: pass": {SIZE},
    "lr = dist.get_world_size() if dist.is_initialized() else 1": {SIZE},
    "if dist.is_initialized(): dist.all_reduce(x); x /= dist.get_world_size()": set(),
    "on = False\nif dist.is_initialized(): on = True; dist.get_rank()\nassert not on": {RANK},
    "rank = dist.get_rank(); torch.manual_seed(rank); random_split(data, [16, 16]); rank == 0": set(),
    "rank = dist.get_rank(); seed = 1 + rank; torch.Generator().manual_seed(seed); rank == 0": {RANK},
    "def split(n): make(random_state=n)\nif dist.get_rank() == 0: lambda: split(dist.get_rank())": {RANK},
    "def main(a):\n seed = a.seed + rank\n default_rng(a.seed)\nrank = dist.get_rank(); rank == 0": set(),
    "rank = 2; factors = list(range(rank)); Accelerator().process_index == 0": set(),
    "ddp = os.getenv('WORLD_SIZE'); lr = 0.1 * backupsync.world_size()": set(),
    "total = 2 * Accelerator().num_processes; lr = total / 256": {SIZE},
    "steps = 8 * Accelerator().num_processes\nif not steps: lr = Accelerator().num_processes": set(),
    "batch_size = 2; total_batch_size = batch_size * Accelerator().num_processes": set(),
}


@pytest.mark.parametrize("lines", ONE_PROCESS)
def test_a_script_that_sees_one_process_is_warned_if_that_matters(lines, scripts):
    assert warnings_of(scripts, lines) == ONE_PROCESS[lines]


SCHEDULES = {
    "LambdaLR(optimizer, lambda count: min(1.0, count / 8))": {SCHEDULE},
    "LambdaLR(optimizer, lambda count: min(1.0, count / (8 // backupsync.world_size())))": set(),
    "LambdaLR(optimizer, lambda count: 1.0)": set(),
    "LambdaLR(optimizer, lambda count: min(count / WARMUP, 1 - count / total))": {SCHEDULE},
    "CosineAnnealingLR(optimizer, len(data) // 2)": {SCHEDULE},
    "get_schedule(warmup=4, steps=total)": {SCHEDULE},
    "get_schedule(warmup=0, steps=total)": set(),
    "get_schedule(warmup=int(0.1 * total), steps=total)": set(),
    "get_schedule(warmup=4 * accelerator.num_processes, steps=total)": set(),
}


@pytest.mark.parametrize("scheduler", SCHEDULES)
def test_a_schedule_that_accelerate_shortens_under_torchrun_gives_a_warning(scheduler, scripts):
    lines = f"""
def get_schedule(warmup, steps):
    return LambdaLR(optimizer, lambda count: count / warmup if count < warmup else 1 - count / steps)
accelerator, total, WARMUP = Accelerator(cpu=True), 3 * len(loader), 4
scheduler = {scheduler}
accelerator.prepare(optimizer, scheduler)[1].step()
"""
    assert warnings_of(scripts, lines) == SCHEDULES[scheduler]


def test_the_patches_do_not_break_a_compiled_graph(scripts):
    lines = """
@torch.compile(backend="eager", fullgraph=True)
def double(x):
    return x if dist.is_initialized() or os.environ.get("RANK") or os.getenv("OTHER") else 2 * x
assert double(torch.ones(1)) == 2
"""
    assert warnings_of(scripts, lines) == set()
