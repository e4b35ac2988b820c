"""A script that uses Accelerate keeps its accumulation, schedule, trackers and checkpoints."""

import pytest
import torch
from training_cases.accepted_batches import accepted_tickets

from backupsync.runtime.exit_codes import Exit

pytestmark = [pytest.mark.integration, pytest.mark.frameworks]

pytest.importorskip("accelerate")

SCRIPT = """
from accelerate import Accelerator
from accelerate.tracking import GeneralTracker

class Lines(GeneralTracker):
    name, requires_logging_directory, tracker = "lines", False, None
    def __init__(self):
        self.file = open("tracked.txt", "a", buffering=1)
    def log(self, values, step):
        print(step, file=self.file)

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, log_with=Lines())
accelerator.init_trackers("test")
with accelerator.main_process_first(), accelerator.main_process_first():
    if accelerator.is_main_process:
        print("main", file=open("main.txt", "a"), flush=True)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
loader = DataLoader(data, batch_size={batch_size})
{prepare}
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=len(loader) // 2)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
if step := {resume}:
    accelerator.load_state(f"step_{{step}}")
for x, y in accelerator.skip_first_batches(loader, 2 * step):
    with accelerator.accumulate(model):
        {backward}
        if accelerator.sync_gradients:
            accelerator.clip_grad_norm_(model.parameters(), 10.0)
        optimizer.step(), scheduler.step(), optimizer.zero_grad()
    if accelerator.sync_gradients:
        step += 1
        accelerator.log({{}}, step)
        accelerator.save_state(f"step_{{step}}")
accelerator.save([model.state_dict(), optimizer.state_dict()["state"], scheduler.get_last_lr()], "result.pt")
"""
ORIGINAL = {"prepare": "", "backward": "accelerator.backward(mse_loss(model(x), y))"}
CONVERTED = {
    "prepare": "model, loader = prepare(model, loader)",
    "backward": "backward(lambda: mse_loss(model(x), y), step=step, scaler=accelerator.scaler)",
}


def test_two_workers_train_like_one_process_with_twice_the_batch(scripts):
    found = scripts.train(SCRIPT.format(**CONVERTED, batch_size=2, resume=0), workers=2)
    directory = scripts.job.directory
    assert (directory / "tracked.txt").read_text().split() == ["1", "2", "3", "4"]
    assert (directory / "main.txt").read_text() == "main\n"
    assert scripts.job.status.progress.checkpoint_iteration == 4
    assert scripts.warnings == set()
    order = [ticket for step in accepted_tickets(scripts.job.trace) for ticket in step]
    reorder = f"data = Subset(data, [4 * ticket + at for ticket in {order} for at in range(4)])"
    expected = scripts.alone(reorder + SCRIPT.format(**ORIGINAL, batch_size=4, resume=0))
    assert expected[2] == [0.0]
    torch.testing.assert_close(found, expected, atol=1e-6, rtol=1e-6)


def test_a_converted_script_gives_the_same_bits_alone_and_a_job_resumes_from_its_state(scripts):
    expected = scripts.alone(SCRIPT.format(**ORIGINAL, batch_size=4, resume=0))
    found = scripts.alone(SCRIPT.format(**CONVERTED, batch_size=4, resume=0))
    torch.testing.assert_close(found, expected, atol=0, rtol=0)
    resumed = scripts.train(SCRIPT.format(**CONVERTED, batch_size=4, resume=2))
    torch.testing.assert_close(resumed, expected, atol=1e-6, rtol=1e-6)


REFUSED = {
    "schedule may be too long": """
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=len(loader))
        prepare(*Accelerator().prepare(model, loader, scheduler)[:2])
    """,
    "the Accelerator has gradient_accumulation_steps=4": """
        Accelerator(gradient_accumulation_steps=4)
        len(prepare(model, loader, accumulate=2)[1])
    """,
    "split_batches=True": """
        Accelerator(dataloader_config=DataLoaderConfiguration(split_batches=True)).prepare(model)
    """,
    "Accelerate is configured for MULTI_CPU": """
        import torch.distributed as dist
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        os.environ.update(WORLD_SIZE="2", RANK="0", LOCAL_RANK="0", MASTER_ADDR="localhost")
        Accelerator(cpu=True).prepare(model)
    """,
}


@pytest.mark.parametrize("message", REFUSED)
def test_settings_that_would_change_the_result_are_refused(message, scripts):
    imports = "\n        from accelerate import Accelerator, DataLoaderConfiguration"
    code, output = scripts.as_chief(imports + REFUSED[message])
    assert message in output
    assert code == Exit.BAD_INPUT
