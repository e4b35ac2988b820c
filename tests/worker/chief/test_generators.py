"""A script's random generators agree in all processes, except for the noise of a mini-batch."""

import pytest
import torch

from backupsync.spec.job import RANDOM_SEED_LABEL

pytestmark = pytest.mark.integration

ROUNDS = """
import random
import numpy as np
from backupsync_worker.chief.process import current_job

def shuffled(ids):
    random.shuffle(ids)
    return ids

def train(ids):
    noise = torch.rand(()) + np.random.rand() + random.random()
    optimizer.zero_grad()
    backward(lambda: -model(ids).sum() * (1 + noise))
    optimizer.step()

def evaluate():
    if is_chief():
        list(loader), torch.randn(3), np.random.rand(), random.random()

model = nn.Embedding(16, 1)  # a row changes only if its example is trained on
optimizer, results = torch.optim.SGD(model.parameters(), lr=1), []
next(iter(loader))
"""
WITH_LOADER = """
splits = [
    lambda: list(random_split(range(16), [8, 8])[0]),
    lambda: torch.rand(16).argsort().tolist(),
    lambda: list(random_split(range(16), [8, 8])[0]),
    lambda: torch.randperm(16).tolist(),
    lambda: np.random.permutation(16).tolist(),
    lambda: shuffled(list(range(16))),
]
for number, split in enumerate(splits):
    nn.init.zeros_(model.weight)
    chosen = split()[:8]
    batches = prepare(model, DataLoader(chosen))[1]
    for epoch in range(3 if number == 2 else 1):
        for index, ids in enumerate(batches):
            train(ids)
            if index == 3 and number % 2 == 0:
                break
        if is_chief():
            break
    if number:
        evaluate()
    if number == 3 and (current_job()[0].rank, current_job()[0].attempt) == (1, 1):
        os.kill(os.getpid(), 9)
    results.append((chosen, model.weight.detach().flatten().clone()))
torch.save(results, "result.pt")
"""
WITHOUT_LOADER = """
prepare(model)
for number in range(3):
    nn.init.zeros_(model.weight)
    chosen = list(random_split(range(16), [2, 14])[0])
    train(torch.tensor(chosen[current_job()[0].rank]))
    evaluate()
    results.append((chosen, model.weight.detach().flatten().clone()))
torch.save(results, "result.pt")
"""
UNSEEDED = """
import random, numpy, torch, backupsync

drawn = [random.random(), numpy.random.rand(), torch.rand(()).item()]
torch.manual_seed(3)
model = backupsync.prepare(torch.nn.Linear(1, 1))
loss = backupsync.backward(lambda: model(torch.randn(4, 1)).mean(), step=STEP)
torch.save((drawn, loss.item()), "result.pt")
"""


@pytest.mark.parametrize("lines", [WITH_LOADER, WITHOUT_LOADER], ids=["loader", "no loader"])
def test_workers_train_on_the_chiefs_split_with_different_noise(scripts, lines):
    results = scripts.train(ROUNDS + lines, workers=2)
    trained = [weights.nonzero().flatten().tolist() for _, weights in results]
    assert trained == [sorted(chosen) for chosen, _ in results]
    noise = torch.cat([weights[chosen] for chosen, weights in results])
    assert len(noise.unique()) == len(noise)


def test_a_new_job_draws_a_seed_unless_it_has_one(scripts):
    def run(step=0, seed=None, **options):
        (scripts.job.directory / "train.py").write_text(UNSEEDED.replace("STEP", str(step)))
        training = {} if seed is None else {"seed": seed}
        job = scripts.job.write_with_chief("train.py", aggregation={"workers": 1}, **training)
        assert job.run(**options) == 0, job.explain()
        return scripts.result

    first, resumed, second = run(), run(1, resume=True), run(replace=True)
    assert first[0] == resumed[0]
    assert set(first[0]).isdisjoint(second[0])
    explicit = run(seed=0, replace=True)
    assert RANDOM_SEED_LABEL not in scripts.job.home.read_job().metadata.labels  # as in earlier versions
    assert run(1, resume=True)[0] == explicit[0]
    assert first[1] == second[1] == explicit[1]  # the script's own seed decides the rest


BY_RANK = """
import random
import numpy as np
rank = int(os.getenv("RANK", 0))

def draw(*_):
    return torch.rand(()).item() + np.random.rand() + random.random()

def set_seed(seed):
    torch.manual_seed(seed), np.random.seed(seed=seed), random.seed(f"run {seed}")

def private(value):
    return torch.rand((), generator=torch.Generator().manual_seed(value)).item()

def train(target):
    optimizer.zero_grad()
    losses.append(backward(lambda: (model(torch.ones(3)).sum() - target) ** 2).item())
    optimizer.step()

losses, number = [], 7 + 100 * rank
"""
SEEDS = {
    "every epoch": """
from backupsync_worker.chief.process import current_job
assert (rank == 0) == is_chief()
fixed, batches = draw(set_seed(number)) + private(3), prepare(model, range(2 * backupsync.world_size()))[1]
for epoch in range(3):
    if rank == 0:
        set_seed(0)
    elif epoch == 2 and (current_job()[0].rank, current_job()[0].attempt) == (1, 1):
        os.kill(os.getpid(), 9)
    target = fixed + draw(set_seed(number * (epoch + 1)))
    for _ in batches:
        train(target)
""",
    "after prepare": "prepare(model); train(draw(set_seed(number)))",
    "torch.Generator": "target = private(number); prepare(model); train(target)",
    "default_rng": "target = np.random.default_rng([1, rank]).random(); prepare(model); train(target)",
    "pickled and compiled": """
import pickle
for function in (np.random.seed, random.seed):
    pickle.loads(pickle.dumps(function))(0)
def noise(x):
    torch.manual_seed(1)
    return x + torch.rand(1)
script = getattr(torch.jit, "script", lambda function: function)  # torch 2.16 has no TorchScript
assert torch.compile(noise, backend="eager")(torch.ones(1)) == script(noise)(torch.ones(1))
prepare(model), train(draw(set_seed(np.int64(number))))
""",
    "Accelerate": """
from accelerate import Accelerator, utils
target = draw(utils.set_seed(1 + Accelerator(cpu=True).process_index))
target += draw(utils.set_seed(5, device_specific=True))
prepare(model), train(target)
""",
}


@pytest.mark.parametrize("case", SEEDS)
def test_a_script_that_seeds_by_rank_trains_what_it_trains_alone(scripts, case):
    if case == "Accelerate":
        pytest.importorskip("accelerate")
    lines = f"{BY_RANK}{SEEDS[case]}\ntorch.save(losses, 'result.pt')"
    assert scripts.train(lines, workers=2) == pytest.approx(scripts.alone(lines))
    assert "StateDiffers" not in scripts.warnings


def test_lightning_trains_on_what_the_chief_draws_after_seeding_by_rank(scripts):
    pytest.importorskip("lightning")
    lines = """
import lightning

class Model(lightning.LightningModule):
    def training_step(self, batch):
        return (self.net(projection) ** 2).mean()

    def configure_optimizers(self):
        return optimizer

trainer = lightning.Trainer(strategy="backupsync", max_steps=2, barebones=True, accelerator="cpu")
lightning.seed_everything(5 + trainer.global_rank)
module, projection = Model(), torch.randn(5000, 3)
module.net = model
trainer.fit(module, loader)
torch.save(model.state_dict(), "result.pt")
"""
    torch.testing.assert_close(scripts.train(lines), scripts.alone(lines))
