"""A job trains on the batches of the script's own sampler, as the script's own loader yields them."""

import queue
import threading

import pytest
import torch
from message_facts import mentions
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, WeightedRandomSampler

from backupsync.errors import ProgramError
from backupsync_worker.chief.loaders.ticket_batches import TicketBatches
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.runtime.local_rank import LocalRank

pytestmark = pytest.mark.frameworks

DATA = list(range(23))
OWN_LOADERS = """
class WithEpoch(BatchSampler):
    epoch = 0
    def set_epoch(self, epoch):
        self.epoch = epoch
    def __iter__(self):
        return ([(3 * index + self.epoch) % 32 for index in batch] for batch in super().__iter__())

class Scaling(DataLoader):
    def __iter__(self):
        return ((x / 4, y) for x, y in super().__iter__())

def weighted():
    return WeightedRandomSampler(range(32), 18, generator=torch.Generator().manual_seed(1))
"""
PLAIN_LOOP = """
from lightning.fabric import Fabric
from timm.data.loader import PrefetchLoader

class Rows(Dataset):
    def __len__(self):
        return 32
    def __getitem__(self, key):
        assert isinstance(key, tuple)
        return data[key[0]][0] * key[1], data[key[0]][1]

fabric, losses = Fabric(accelerator="cpu"), []
images = TensorDataset(255 * data.tensors[0].view(32, 3, 1, 1) / 4, data.tensors[1])
for number, loader in enumerate([
    DataLoader(data, 4, sampler=weighted(), num_workers=bool(backupsync.job_uid())),
    DataLoader(data, batch_sampler=WithEpoch(range(14), 4, False)),
    DataLoader(data, batch_sampler=[[0, 9, 4], [7], [30, 2]]),
    DataLoader(data, None, sampler=BatchSampler(range(10), 4, False)),
    DataLoader(Rows(), batch_sampler=[[(1, 2.0), (5, 2.0)], [(2, 0.5)]]),
    Scaling(data, 8),
    PrefetchLoader(DataLoader(images, 8), device=torch.device("cpu")),
    fabric.setup_dataloaders(DataLoader(data, 8)),
    DataLoader(data, 16),
]):
    model, loader = prepare(model, loader)
    if number == 8:
        loader = fabric.setup_dataloaders(loader)
    for epoch in range(2):
        if number == 1 and is_chief():
            loader.batch_sampler.set_epoch(epoch)
        for x, y in loader:
            optimizer.zero_grad()
            losses.append(backward(lambda: mse_loss(model(x.flatten(1)), y)).item())
            optimizer.step()
torch.save(losses, "result.pt")
"""
LIGHTNING = """
import lightning

class Module(lightning.LightningModule):
    def training_step(self, batch):
        return mse_loss(self.model(batch[0]), batch[1])
    def configure_optimizers(self):
        return optimizer

module = Module()
module.model = model
trainer = lightning.Trainer(
    strategy="backupsync", max_epochs=3, limit_train_batches=3, logger=False, enable_checkpointing=False
)
trainer.fit(module, Scaling(data, 4 // backupsync.world_size(), sampler=weighted()))
torch.save(model.state_dict(), "result.pt")
"""
TRAINER = """
from transformers import TrainerCallback, TrainingArguments
from backupsync.transformers import Trainer

class OwnBatches(Trainer):
    def get_train_dataloader(self):
        sampler = WithEpoch(range(20), 4 // backupsync.world_size(), False)
        rows = [{"x": x, "y": y} for x, y in data]
        return self.accelerator.prepare(DataLoader(rows, batch_sampler=sampler))
    def compute_loss(self, model, inputs, **_):
        return mse_loss(model(inputs["x"]), len(epochs) * inputs["y"])

class ShortEpoch(TrainerCallback):
    def on_epoch_begin(self, *_, **__):
        epochs.append(None)
    def on_step_end(self, args, state, control, **_):
        control.should_epoch_stop |= state.is_world_process_zero and state.global_step == 2

epochs = []
arguments = TrainingArguments(
    "out", num_train_epochs=3, learning_rate=0.05, use_cpu=True, report_to=[], save_strategy="no"
)
OwnBatches(model, arguments, callbacks=[ShortEpoch]).train()
torch.save(model.state_dict(), "result.pt")
"""


@pytest.mark.integration
@pytest.mark.parametrize(
    ("lines", "workers"),
    [(PLAIN_LOOP, 1), (LIGHTNING, 2), (TRAINER, 2)],
    ids=["plain", "lightning", "trainer"],
)
def test_samplers_subclasses_and_wrappers_train_as_in_a_single_process(lines, workers, scripts):
    pytest.importorskip("lightning")
    pytest.importorskip("timm")
    pytest.importorskip("transformers")
    expected = scripts.alone(OWN_LOADERS + lines)
    torch.testing.assert_close(scripts.train(OWN_LOADERS + lines, workers), expected, atol=1e-5, rtol=1e-5)


def test_the_processes_of_a_worker_get_whole_batches_of_the_sampler():
    order = [[0, 1, 2], [3], [4, 5], [6], [7, 8]]
    data = TrainingData.of(DataLoader(DATA, batch_sampler=order))
    readers = [TicketBatches(data, order, 2, seed=0, local_rank=LocalRank(rank, 2)) for rank in range(2)]
    found = [
        [one.data.tolist() for one in reader.get(t) if one.examples] for t in (0, 1) for reader in readers
    ]
    assert found == [[[0, 1, 2], [4, 5]], [[3], [6]], [[7, 8]], []]


def test_drop_last_drops_only_the_incomplete_batch_of_an_accumulated_step():
    reader = TicketBatches(TrainingData.of(DataLoader(DATA, 4, drop_last=True)), None, 2, seed=0)
    assert [one.data.tolist() for one in reader.get(2)] == [[16, 17, 18, 19]]


def test_a_random_sampler_draws_each_epoch_anew_and_the_same_after_a_resume():
    data = TrainingData.of(DataLoader(DATA, 4, sampler=WeightedRandomSampler([0] * 20 + [1] * 3, 40)))
    assert data.sample(7, 1) == data.sample(7, 1) != data.sample(7, 2)
    assert {index for batch in data.sample(7, 1) for index in batch} == {20, 21, 22}


class Numbered(DataLoader):
    def __iter__(self):
        return enumerate(super().__iter__())


class InBackground(DataLoader):
    def __iter__(self):
        batches, source = queue.Queue(), super().__iter__()
        threading.Thread(target=lambda: [*map(batches.put, source), batches.put(None)]).start()
        return iter(batches.get, None)


@pytest.mark.parametrize(
    ("kind", "expected"), [(Numbered, list(enumerate("abc"))), (InBackground, list("abc"))]
)
def test_a_subclass_may_count_its_batches_or_read_them_in_a_thread(kind, expected):
    wrapper = TrainingData.of(kind(DATA)).wrapper
    assert [wrapper.apply(lambda batch=batch: batch) for batch in "abc"] == expected


@pytest.mark.parametrize(
    "iterate",
    [
        lambda batches: (batch for batch in batches for _ in range(2)),
        lambda batches: zip(batches, batches, strict=False),
        lambda _: iter(DATA),
    ],
    ids=["repeats", "pairs", "own data"],
)
def test_a_subclass_that_changes_the_number_of_batches_is_refused(iterate):
    kind = type("Own", (DataLoader,), {"__iter__": lambda self: iterate(DataLoader.__iter__(self))})
    wrapper = TrainingData.of(kind(DATA)).wrapper
    with pytest.raises(ProgramError) as refused:
        [wrapper.apply(lambda: 0) for _ in range(2)]
    assert mentions(str(refused.value), "Own.__iter__", "--ddp")


@pytest.mark.parametrize(
    ("sampler", "fact"),
    [(type("Own", (DistributedSampler,), {})(DATA, 2, 0), "num_replicas=2"), (iter(DATA), "no length")],
)
def test_a_sampler_without_all_the_batches_of_an_epoch_is_refused(sampler, fact):
    with pytest.raises(ProgramError, match=fact):
        TrainingData.of(DataLoader(DATA, batch_sampler=BatchSampler(sampler, 2, drop_last=False)))
