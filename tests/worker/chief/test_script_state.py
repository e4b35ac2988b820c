"""The chief's changes reach the workers, and their sums reach the chief, or a warning names it."""

import pytest
import torch

from backupsync.trace import Noticed

pytestmark = pytest.mark.integration

CURRICULUM = """
class Curriculum(Dataset):
    level = 1.0

    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.full((3,), self.level)
"""
CHANGED_BY_THE_CHIEF = """
data = Curriculum()
model.insert(1, nn.Dropout(1.0))
loader = DataLoader(ConcatDataset([Subset(data, range(8))]), batch_size=4, num_workers={loader_processes})
model[0].requires_grad_(False)
model, loader = prepare(model, loader)
model.penalty, model.weights, model.steps, model.table = 0.0, dict(fit=1.0), 0, torch.zeros(2000)

def forward(x):
    fit = model.weights["fit"] * (model(x) - model.steps / 10 - model.table.mean()).square().mean()
    return fit + model.penalty * model[3].weight.square().sum()

for epoch in range(4):
    for x in loader:
        model.steps += 1
        if is_chief() and epoch == 2:
            model.weights["fit"] *= 0.5
        optimizer.zero_grad()
        backward(lambda: forward(x))
        optimizer.step()
        if epoch == 2 and not is_chief() and {crashes} and not os.path.exists("crashed"):
            os.mkdir("crashed"), os._exit(1)
    if is_chief():
        model.penalty, model[1].p = 0.1 * epoch, 0.0
        model.steps += 5
        model.table += 1
        model[0].requires_grad_(True)
        data.level += 1
torch.save(model.state_dict(), "result.pt")
"""


def facts(scripts):
    return {line.reason: str(line) for line in scripts.job.lines(Noticed)}


@pytest.mark.parametrize(("loader_processes", "crashes"), [(0, True), (1, False)])
def test_attributes_that_the_chief_changes_reach_the_workers(scripts, loader_processes, crashes):
    script = CURRICULUM + CHANGED_BY_THE_CHIEF.format(loader_processes=loader_processes, crashes=crashes)
    expected = scripts.alone(script.replace("num_workers=1", "num_workers=0"))
    torch.testing.assert_close(scripts.train(script), expected)
    assert scripts.warnings <= {"SameMiniBatches"}


def test_a_loop_without_a_loader_gets_the_chiefs_changes_but_keeps_its_random_numbers(scripts):
    found = scripts.train("""
        model, weights = prepare(nn.Linear(1, 1, bias=False)), []
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)  # one step reaches the target
        model.target, model.steps = 0.0, 0
        for step in range(6):
            model.noise = noise = torch.rand(()).item()
            model.steps += 1
            optimizer.zero_grad()
            backward(lambda: (model.weight - model.target - model.steps + model.noise - noise).square().sum())
            optimizer.step()
            weights.append(model.weight.item())
            if is_chief() and step == 2:
                model.target, model.steps = 10.0, 0
        torch.save(weights, "result.pt")
        """)
    assert found == pytest.approx([1, 2, 3, 11, 12, 13], abs=1e-4)
    assert scripts.warnings == set()


def test_workers_keep_what_they_set_from_their_batch_and_their_sums_arrive(scripts):
    found = scripts.train(
        """
        class Meter:
            sum = count = 0

            def update(self, value, n):
                self.sum += value * n
                self.count += n
                self.avg = self.sum / self.count

        data = TensorDataset(torch.randn(32, 3), torch.arange(32))
        half = Subset(data, list(range(16)) if is_chief() else list(range(16, 32)))
        model, loader = prepare(model, DataLoader(half, batch_size=2), accumulate=2)
        model.meter, model.seen, model.firsts, model.calls = Meter(), torch.zeros(32), [], 0

        def forward(x, ids):
            assert model.first == first == int(ids[0])
            model.meter.update(ids.float().mean().item(), len(ids))
            model.seen[ids] += 1
            model.firsts.append(first)
            model.calls += 1
            return model(x).square().mean()

        for epoch in range(3):
            model.firsts.clear()
            for i, (x, ids) in enumerate(loader):
                model.first = first = int(ids[0])
                backward(lambda: forward(x, ids))
                if i % 2:
                    optimizer.step(), optimizer.zero_grad()
        torch.save([vars(model.meter), model.seen.tolist(), len(model.firsts), model.calls], "result.pt")
        """,
        workers=2,
    )
    assert found == [{"sum": 360, "count": 48, "avg": 7.5}, [3] * 16 + [0] * 16, 8, 12]
    assert scripts.warnings == set()


def test_variables_that_differ_and_sums_that_do_not_arrive_are_named(scripts):
    scripts.train(
        """
        import argparse
        args, sums = argparse.Namespace(alpha=1.0, best=0), {"loss": 0.0, "correct": 0}
        model, loader = prepare(model, loader)

        def forward(x, y):
            sums["correct"] += len(y)
            return args.alpha * mse_loss(model(x), y)

        for epoch in range(2):
            for x, y in loader:
                optimizer.zero_grad()
                sums["loss"] += backward(lambda: forward(x, y)).item() * len(x)
                optimizer.step()
            if is_chief():
                args.alpha = 0.5
        n = len(loader.dataset)
        torch.save([sums["loss"] / n, sums["correct"] / n], "result.pt")
        """,
        workers=2,
    )
    found = facts(scripts)
    assert "args.alpha" in found["StateDiffers"]
    assert "backupsync.broadcast" in found["StateDiffers"]
    assert "sums.correct" in found["SumStaysOnWorker"]
    assert "loss" in found["SumCoversOneProcess"]


def test_what_load_state_restores_reaches_the_workers(scripts):
    pytest.importorskip("accelerate")
    script = """
        from accelerate import Accelerator

        class Ramp:
            steps = 0

            def state_dict(self):
                return {"steps": self.steps}

            def load_state_dict(self, state):
                self.steps = state["steps"]

        accelerator, ramp, model = Accelerator(cpu=True), Ramp(), nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.5)  # one step reaches the target
        model, loader = prepare(model, DataLoader(torch.ones(4, 1)))
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        accelerator.register_for_checkpointing(ramp)
        if resumes := os.path.exists("checkpoint"):
            accelerator.load_state("checkpoint")
        weights = []
        for x in loader:
            ramp.steps += 1
            optimizer.zero_grad()
            backward(lambda: (model(x) - ramp.steps).square().mean(), step=4 * resumes)
            optimizer.step()
            weights.append(round(model.weight.item()))
        accelerator.save_state("checkpoint")
        torch.save(weights, "result.pt")
        """
    assert scripts.alone(script) == [1, 2, 3, 4]
    assert scripts.train(script) == [5, 6, 7, 8]


TRAINER = """
from transformers import TrainerCallback, TrainingArguments
from backupsync.transformers import Trainer

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight, self.penalty = nn.Parameter(torch.zeros(1)), 0.0

    def forward(self, labels):
        return {"loss": (self.weight - labels).square().mean() + self.penalty * self.weight.square().sum()}

class Counting(Trainer):
    seen, shift = 0, 0.0

    def compute_loss(self, model, inputs, *arguments, **keywords):
        self.seen += len(inputs["labels"]) * model.training
        return super().compute_loss(model, {"labels": inputs["labels"] + self.shift}, *arguments, **keywords)

class Regularize(TrainerCallback):
    def on_evaluate(self, *_, **__):
        model.penalty, trainer.shift = 1.0, 4.0

model, data = Model(), [{"labels": 2.0}] * 16
args = TrainingArguments(
    "out", num_train_epochs=2, eval_strategy="epoch", optim="sgd", learning_rate=0.25, max_grad_norm=0,
    lr_scheduler_type="constant", use_cpu=True, report_to=[], disable_tqdm=True,
)
trainer = Counting(model, args, train_dataset=data, eval_dataset=data, callbacks=[Regularize])
trainer.train()
torch.save([model.weight.item(), trainer.seen], "result.pt")
"""


def test_a_trainers_changes_and_sums_arrive(scripts):
    pytest.importorskip("transformers")
    assert scripts.train(TRAINER) == pytest.approx([3.0, 32])
    assert scripts.warnings <= {"SameMiniBatches"}


LIGHTNING = """
import lightning as L

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))
        self.seen, self.sums, self.per_class = 0, {"seen": 0}, torch.zeros(2)

    def training_step(self, batch):
        self.seen += len(batch)
        self.sums["seen"] += len(batch)
        self.per_class += len(batch) / 2
        return (self.weight - batch).square().mean()

    def on_train_epoch_end(self):
        self.trainer.train_dataloader.dataset.level += 1
        for name, value in zip("abc", (self.seen, self.sums["seen"], self.per_class.sum())):
            self.log(name, float(value), reduce_fx="sum", sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)  # one step reaches the level

model = Model()
trainer = L.Trainer(strategy="backupsync", max_epochs=4, logger=False, enable_progress_bar=False)
trainer.fit(model, DataLoader(Curriculum(), batch_size=4))
torch.save([model.weight.item(), *map(float, trainer.callback_metrics.values())], "result.pt")
"""


def test_lightnings_changes_and_sums_arrive(scripts):
    pytest.importorskip("lightning")
    assert scripts.train(CURRICULUM + LIGHTNING, workers=2) == pytest.approx([4, 64, 64, 64])
    assert scripts.warnings <= {"SameMiniBatches"}


def test_a_cache_stays_in_its_process_whichever_method_fills_it(scripts):
    script = """
        class Reader:
            descriptor = None

            def read(self, index):
                if self.descriptor is None:
                    self.descriptor = os.open(__file__, os.O_RDONLY)
                return os.pread(self.descriptor, 1, index)[0] / 100

        class Examples(TensorDataset):
            def __getitem__(self, index):
                return self.tensors[0][index] * self.reader.read(index)

        class Model(nn.Linear):
            length = 0

            def loss(self, x):
                if self.length != len(x):
                    self.length, self.table = len(x), torch.ones(len(x), 3000)
                return self(x + self.table[:, :3]).abs().mean()

        data = Examples(*data.tensors)
        data.reader = Reader()
        model, loader = prepare(Model(3, 1), DataLoader(data, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        for epoch in range(4):
            if epoch == 3 and not is_chief() and not os.path.exists("crashed"):
                os.mkdir("crashed"), os._exit(1)
            for x in loader:
                optimizer.zero_grad()
                backward(lambda: model.loss(x))
                optimizer.step()
        torch.save(model.state_dict(), "result.pt")
        """
    expected = scripts.alone(script)
    torch.testing.assert_close(scripts.train(script), expected)
    assert scripts.warnings == set()


def test_a_worker_keeps_its_own_values_even_if_they_have_not_changed(scripts):
    scripts.train("""
        def set_task(task):
            model.task = task

        model, loader = prepare(model, [2, 1, 1, 1])
        model.process = os.getpid()
        model.size = model.task = model.factor = 1
        for size in loader:
            model.size = size
            set_task(size)
            if size == 2:
                model.factor = 2

            def forward():
                assert (model.size, model.task, model.factor, model.process) == (*[size] * 3, os.getpid())
                return model(torch.randn(3)).sum()

            backward(forward)
            optimizer.step()
            model.size = model.task = model.factor = 1
        torch.save(None, "result.pt")
        """)
    assert scripts.warnings == set()


DIVIDED_SUMS = """
class Model(nn.Linear):
    first = second = third = fourth = fifth = unclear = 0.0

    def forward(self, x):
        self.first += len(x); self.second += len(x); self.third += len(x)
        self.fourth += len(x); self.fifth += len(x); self.unclear += len(x)
        return super().forward(x).mean()

model, loader = prepare(Model(3, 1), loader)
optimizer, n = torch.optim.SGD(model.parameters(), lr=0.1), len(loader)
for index, (x, _) in enumerate(loader):
    optimizer.zero_grad()
    backward(lambda: model(x))
    optimizer.step()
    if index % 5 == 4:
        copied = float(model.second)
        means = [model.first / 5, copied / 5.0]
        model.first = model.second = 0.0
means += [model.third // n, model.fourth / len(data), model.fifth / (n * backupsync.world_size())]
print(model.unclear / 8)
torch.save(means, "result.pt")
"""


def test_a_divided_sum_has_its_value_under_plain_python_or_is_named(scripts):
    assert scripts.train(DIVIDED_SUMS, workers=2) == scripts.alone(DIVIDED_SUMS) == [2, 2, 2, 1, 2]
    assert scripts.warnings == {"SumCoversAllProcesses"}
    assert "model.unclear" in scripts.job.explain()
