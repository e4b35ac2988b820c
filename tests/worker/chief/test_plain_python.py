"""Ranks, counters and scratch files train the model of plain Python, or the job names its guess."""

import pytest
from message_facts import mentions

from backupsync import reasons
from backupsync.trace import Noticed

from .small_scripts import PRELUDE

pytestmark = pytest.mark.integration

FIRST_LINE = f"train.py, line {PRELUDE.count(chr(10)) + 1}"
LEARN_MEAN = """
model, loader = prepare(nn.Linear(1, 1), DataLoader(targets, len(targets) // backupsync.world_size()))
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)  # one step reaches the mean
for y in loader:
    backward(lambda: (model.bias - y).square().mean())
    optimizer.step()
torch.save(model.bias.item(), "result.pt")
"""
LIBRARY = """
import os, types, torch, torch.distributed as dist

def cluster():
    return types.SimpleNamespace(rank=int(os.environ["RANK"]), world_size=int(os.environ["WORLD_SIZE"]))

def from_first(tensor):
    if dist.is_available() and dist.is_initialized():
        dist.broadcast(tensor, 0)
    return tensor

def synchronize():
    if dist.is_available() and dist.is_initialized():
        dist.barrier()
"""
CORPUS = "def load(rows, cluster): return rows[cluster.rank :: cluster.world_size]"
OPTIONAL_DDP = {
    "slice": ('targets = (10.0 * torch.arange(4))[me :: int(os.environ.get("WORLD_SIZE", 1))]', 15),
    "broadcast": ("targets = library.from_first(torch.full((4,), 50.0 if me == 0 else 0.0))", 50),
    "barrier": (
        "if me == 0: torch.save(torch.full((4,), 7.0), 'cache')\n"
        "library.synchronize(); targets = torch.load('cache')",
        7,
    ),
}


def warning(scripts, reason):
    return str([line for line in scripts.job.lines(Noticed) if line.reason == reason])


@pytest.mark.parametrize("case", OPTIONAL_DDP)
def test_a_script_that_sees_one_process_has_all_the_data(scripts, case):
    (scripts.job.directory / "library.py").write_text(LIBRARY)
    (scripts.job.directory / "cache").write_text("from an earlier run")
    lines, mean = OPTIONAL_DDP[case]
    start = 'import library; me = int(os.environ.get("RANK", 0))\nimport time; time.sleep(is_chief())\n'
    assert scripts.train(start + lines + LEARN_MEAN, workers=2) == pytest.approx(mean)
    assert mentions(warning(scripts, reasons.RANK_ZERO_ON_WORKERS), "line", "RANK is 0", "is_chief()")
    assert reasons.RANK_ONE_ON_WORKERS not in scripts.warnings


@pytest.mark.parametrize(
    "targets",
    [
        "corpus.load(10.0 * torch.arange(4), library.cluster())",
        'torch.tensor([0.0, 10.0] * 4)[(proc := int(os.getenv("RANK", 0))) :: int(os.environ["WORLD_SIZE"])]',
    ],
    ids=["in another module", "with another name"],
)
def test_a_script_that_takes_one_of_several_shares_is_refused(scripts, targets):
    (scripts.job.directory / "library.py").write_text(LIBRARY)
    (scripts.job.directory / "corpus.py").write_text(CORPUS)
    message = scripts.failure(f"import corpus, library; targets = {targets}{LEARN_MEAN}", workers=2)
    assert mentions(message, "dataset", "rank 1", "--ddp")


@pytest.mark.parametrize(
    ("name", "reason", "value"),
    [("lora_rank", reasons.RANK_ZERO_ON_WORKERS, 0), ("r", reasons.RANK_ONE_ON_WORKERS, 1)],
)
def test_a_guessed_rank_is_reported(scripts, name, reason, value):
    lines = f"""targets = torch.full((4,), float(os.getenv("RANK", 0)))
def truncate(matrix, {name}): return matrix[:{name}, :]"""
    assert scripts.train(lines + LEARN_MEAN) == pytest.approx(value, abs=1e-6)
    assert mentions(warning(scripts, reason), FIRST_LINE, f"RANK is {value}", "is_chief()", "--ddp")


@pytest.mark.parametrize("processes", [1, 2])
def test_a_worker_that_cannot_run_the_code_for_rank_zero_gets_rank_one(scripts, processes):
    lines = """
        me, size, norms = int(os.getenv("RANK", 0)), int(os.getenv("WORLD_SIZE", 1)), []
        prepare(model)
        for step in range(4):
            optimizer.zero_grad()
            backward(lambda: model(torch.ones(3)).square().sum())
            if me == 0:
                norms.append(model[0].weight.grad.norm().item())
            optimizer.step()
        torch.save(norms, "result.pt")
    """
    assert scripts.train(lines, processes=processes) == pytest.approx(scripts.alone(lines))
    assert reasons.RANK_ONE_ON_WORKERS in scripts.warnings


PREPARATIONS = {
    "append": "with open('data', 'a') as file: file.write('7 ' * 4)",
    "subprocess": "os.system('echo 7 7 7 7 >> data')",
    "differs in each process": "Path('data').write_text(f'{os.getpid() % 1000} ' * 4)",
}


@pytest.mark.parametrize("case", PREPARATIONS)
def test_what_rank_zero_of_one_process_prepares_takes_effect_once(scripts, case):
    lines = f"""me, size = int(os.getenv("RANK", 0)), int(os.getenv("WORLD_SIZE", 1))
if me == 0:
    {PREPARATIONS[case]}
targets = torch.tensor([float(word) for word in Path("data").read_text().split()])"""
    mean = scripts.train(lines + LEARN_MEAN, workers=2)
    assert list(map(float, (scripts.job.directory / "data").read_text().split())) == pytest.approx([mean] * 4)
    assert (reasons.RANK_ONE_ON_WORKERS in scripts.warnings) == (case != "append")


SCHEDULES = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(7))
        self.temperature, self.literal, self.decay, self.tokens, self.average = 1.0, 1.0, 0.02, 0, 0.0
        self.calls, self.state, self.center = torch.tensor(0), {"examples": 0}, torch.zeros(2)

    def forward(self, x):
        self.temperature -= self.decay
        self.literal -= 0.02
        self.tokens = self.tokens + x.numel()
        self.average += 0.1 * (3 - self.average)
        self.center += 0.1 * (x.mean(0) - self.center)
        with torch.no_grad():
            self.calls += 1
        self.state["examples"] += len(x)
        used = [self.temperature, self.literal, self.tokens, self.average, range(99)[self.calls]]
        return -self.bias @ torch.tensor([*used, self.state["examples"], self.center[0]])

model, loader = prepare(Net(), DataLoader(torch.ones(400, 2), 4), accumulate=BATCHES)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)  # the bias adds up the values that were used
for index, x in zip(range(40), loader):
    backward(lambda: model(x))
    if (index + 1) % BATCHES == 0:
        optimizer.step(), optimizer.zero_grad()
torch.save([model.temperature, *(BATCHES * model.bias).tolist(), model.tokens, model.average], "result.pt")
"""


@pytest.mark.parametrize("batches", [1, 2])
def test_state_that_the_forward_pass_uses_advances_once_per_step(scripts, batches):
    lines = SCHEDULES.replace("BATCHES", str(batches))
    found = scripts.train(lines, workers=2)
    assert found[:3] == pytest.approx([0.2, 23.6, 23.6])
    assert found == pytest.approx(scripts.alone(lines), rel=1e-5)


COUNTERS = """
from collections import Counter
ONE = 1

def average(amount, size):
    return amount / size

class Net(nn.Linear):
    anneal, plain, in_with, in_if, by_name = True, 0, 0, 0, 0
    inline, by_helper, by_factor, temperature = 0.0, 0.0, 0.0, 1.0

    def forward(self, x):
        loss = super().forward(x).mean() * 0 + 1
        self.plain += 1
        with torch.no_grad():
            self.in_with += 1
        if self.anneal:
            self.in_if += 1
        self.by_name += ONE
        self.temperature -= 1 / 100
        self.inline += loss.item()
        self.by_helper += loss.item()
        self.by_factor += loss.item()
        self.labels[int(x) // 15] += 1
        self.histogram[int(x) // 15] += 1
        return loss

model, loader = prepare(Net(1, 1), DataLoader(torch.arange(40.0)[:, None]))
model.labels, model.histogram = Counter(), [0, 0, 0]
for x in loader:
    backward(lambda: model(x))
steps = [model.plain, model.in_with, model.in_if, model.by_name, model.temperature]
means = [model.inline / len(loader), average(model.by_helper, len(loader))]
means.append(model.by_factor * (1 / len(loader)))
torch.save([*steps, *means, model.labels[0], *model.histogram], "result.pt")
"""


def test_equivalent_ways_to_count_and_to_average_agree(scripts):
    expected = [20, 20, 20, 20, 0.8, 1, 1, 1, 15, 15, 15, 10]
    assert scripts.train(COUNTERS, workers=2) == pytest.approx(expected)


def test_guesses_about_attributes_are_reported(scripts):
    lines = """def forward(x):
    model.examples += len(x)
    return model(x).mean() * model.factor
model, loader = prepare(model, loader)
model.examples, model.factor, leads = 0, 1, is_chief()
for index, (x, _) in enumerate(loader):
    if leads and index == 3:
        model.factor = 7
    backward(lambda: forward(x))
    optimizer.step()
torch.save(model.examples, "result.pt")
"""
    assert scripts.train(lines, workers=2) == 32
    first = PRELUDE.count("\n") + 1
    total = warning(scripts, reasons.SUM_COVERS_ALL_PROCESSES)
    assert mentions(total, f"model.examples (train.py, line {first + 1})", "total, 4", "backupsync.log()")
    factor = warning(scripts, reasons.ATTRIBUTE_IS_AMBIGUOUS)
    assert mentions(factor, f"line {first + 7}", "model.factor is 7", "backupsync.broadcast()", "--ddp")


@pytest.mark.parametrize("loader_processes", [0, 1])
def test_a_subprocess_reads_what_the_dataset_has_just_written(scripts, loader_processes):
    slope = scripts.train(f"""
        import subprocess

        class Converted(Dataset):
            def __len__(self):
                return 12

            def __getitem__(self, index):
                x = 1.0 if index % 2 else -1.0
                Path("request.txt").write_text(str(3 * x))
                y = float(subprocess.check_output("cat req*", shell=True))
                return torch.tensor([x]), torch.tensor([y])

        model, loader = prepare(nn.Linear(1, 1), DataLoader(Converted(), 4, num_workers={loader_processes}))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
        for x, y in loader:
            optimizer.zero_grad()
            backward(lambda: mse_loss(model(x), y))
            optimizer.step()
        torch.save(model.weight.item(), "result.pt")
    """)
    assert slope == pytest.approx(3)
    assert mentions(warning(scripts, reasons.SUBPROCESS_SEES_OTHER_FILE), "request.txt", "tempfile")


def test_a_refusal_points_to_ddp_mode(scripts):
    assert mentions(scripts.as_chief("prepare(model); prepare(nn.Linear(1, 1))").output, "second", "--ddp")
