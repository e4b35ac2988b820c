"""The names that the recipe for a plain loop leaves to its user."""

import disturbed
import torch
import torch.distributed as dist


class Model(torch.nn.Module):
    """Its buffers are part of the checkpoint."""

    def __init__(self) -> None:
        super().__init__()
        self.network = disturbed.new_network()
        self.register_buffer("best_loss", torch.tensor(torch.inf))
        self.register_buffer("bad_epochs", torch.tensor(0))

    def forward(self, indices: torch.Tensor, step: int) -> torch.Tensor:
        return disturbed.loss_of(self.network, indices, step)


dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Model())
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
dataset = range(len(disturbed.INPUTS))
batch_size = 8
save_every = 4
seed = 1


def train_step(batch: torch.Tensor) -> None:
    step = scheduler.last_epoch + 1
    optimizer.zero_grad()
    model(batch, step).backward()
    optimizer.step()
    scheduler.step()
    if step % disturbed.STEPS_PER_EPOCH == 0:
        validate(model.module)


@torch.no_grad()
def validate(module: Model) -> None:
    loss = module.eval()(torch.arange(8), 0)
    module.train()
    if loss < module.best_loss - disturbed.MIN_IMPROVEMENT:
        module.best_loss.copy_(loss)
    else:
        module.bad_epochs += 1


def is_finished(step: int) -> bool:
    stops_early = disturbed.STOPS_EARLY and int(model.module.bad_epochs) >= disturbed.PATIENCE
    return stops_early or step >= disturbed.EPOCHS * disturbed.STEPS_PER_EPOCH
