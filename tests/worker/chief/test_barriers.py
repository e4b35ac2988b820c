"""The frameworks' barriers and broadcasts order a job's start-up code."""

import textwrap

import pytest

from backupsync.trace import Noticed

pytestmark = [pytest.mark.integration, pytest.mark.frameworks]


SLOW_CHIEF = """
import time

def announce(name):
    if not is_chief():
        os.system(f"touch {name}.awaited")

def write(name, value):
    '''Finish only after a worker that does not wait would have read the file.'''
    while not Path(f"{name}.awaited").exists():
        time.sleep(0.02)
    time.sleep(0.3)
    Path(name).write_text(str(value))

def read(name):
    return float(Path(name).read_text())

model = nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.5)  # one step reaches the target
"""


def train(scripts, lines):
    for name in "ab":
        (scripts.job.directory / name).write_text("-1000")  # from an earlier run
    result = scripts.train(SLOW_CHIEF + textwrap.dedent(lines))
    assert not scripts.warnings & {"BroadcastNotReceived", "DataDiffers"}
    return result


def test_accelerate_waits_broadcasts_and_passes_a_trigger_on(scripts):
    pytest.importorskip("accelerate")
    lines = """
        from accelerate import Accelerator
        from accelerate.utils import broadcast, broadcast_object_list
        accelerator = Accelerator(cpu=True)
        announce("a")
        if accelerator.is_main_process:
            accelerator.wait_for_everyone()  # must not release the workers from the next one
            write("a", 1)
        accelerator.wait_for_everyone()
        target = read("a")
        announce("b")
        with accelerator.local_main_process_first():
            if is_chief():
                write("b", 2)
            target += read("b")
        tensors, objects = {"x": torch.tensor(4.0 * is_chief())}, [8 if is_chief() else None]
        broadcast(tensors)
        broadcast_object_list(objects)
        target += tensors["x"] + objects[0]
        prepare(model)
        def forward():
            if step == 1:
                accelerator.set_trigger()
            return (model(torch.ones(1)) - target).square().sum()
        for step in range(4):
            optimizer.zero_grad()
            backward(forward)
            optimizer.step()
            accelerator.wait_for_everyone()
            target += 16 * accelerator.check_trigger()
        torch.save(model.weight.item(), "result.pt")
    """
    assert train(scripts, lines) == pytest.approx(31)


def test_the_trainers_main_process_goes_first(scripts):
    pytest.importorskip("transformers")
    lines = """
        from transformers import TrainingArguments
        from backupsync.transformers import Trainer
        args = TrainingArguments("out", max_steps=1, max_grad_norm=0, use_cpu=True, save_strategy="no")
        announce("a")
        with args.main_process_first(desc="cache"):
            if is_chief():
                write("a", 2)
            data = [{"labels": read("a")}] * 64
        model.forward = lambda labels: {"loss": (model.weight - labels).square().mean()}
        Trainer(model, args, train_dataset=data, optimizers=(optimizer, None)).train()
        torch.save(model.weight.item(), "result.pt")
    """
    assert train(scripts, lines) == pytest.approx(2)


def test_lightning_and_fabric_wait_and_broadcast(scripts):
    pytest.importorskip("lightning")
    lines = """
        import lightning
        fabric = lightning.Fabric(accelerator="cpu")
        with fabric.rank_zero_first():
            terms = [fabric.broadcast(1 * is_chief())]
        fabric.barrier()
        class Module(lightning.LightningModule):
            def prepare_data(self):
                write("a", 2 * is_chief())
            def setup(self, stage):
                self.model = model
                announce("b")
                if self.trainer.is_global_zero:
                    write("b", 4)
                self.trainer.strategy.barrier()
                terms.extend([read("a"), read("b")])
                assert self.trainer.log_dir == self.trainer.strategy.broadcast(self.trainer.log_dir)
            def on_train_batch_start(self, *_):
                own = self.global_step * is_chief()
                terms[3:] = [self.trainer.strategy.broadcast(own * factor) for factor in (10, 100)]
            def on_train_epoch_end(self):  # workers never run it
                self.trainer.strategy.barrier()
                self.trainer.strategy.broadcast(object())
            def training_step(self, *_):
                return (model.weight - sum(terms)).square().sum()
            def configure_optimizers(self):
                return optimizer
        announce("a")
        settings = dict(strategy="backupsync", accelerator="cpu", max_epochs=2, accumulate_grad_batches=2)
        lightning.Trainer(**settings).fit(Module(), DataLoader(data, batch_size=8))
        torch.save(model.weight.item(), "result.pt")
    """
    assert train(scripts, lines) == pytest.approx(337)


def test_a_worker_with_other_data_is_compared_with_the_chief(scripts):
    scripts.train("""
        model, loader = prepare(model, DataLoader(TensorDataset(*data[: 8 if is_chief() else 32]), 2))
        for x, y in loader:
            backward(lambda: mse_loss(model(x), y))
            optimizer.step()
        torch.save(None, "result.pt")
    """)
    (fact,) = (line.fact for line in scripts.job.lines(Noticed) if line.reason == "DataDiffers")
    assert "chief" in fact
    assert "other workers" not in fact
