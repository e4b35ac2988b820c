"""The names that the recipe for Lightning leaves to its user."""

import disturbed
import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping
from torch.utils.data import DataLoader


class Model(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.network = disturbed.new_network()

    def training_step(self, indices: torch.Tensor) -> torch.Tensor:
        return disturbed.loss_of(self.network, indices, self.global_step + 1)

    def validation_step(self, indices: torch.Tensor) -> None:
        self.log("loss", disturbed.loss_of(self.network, indices, 0), sync_dist=True)

    def configure_optimizers(self) -> tuple[list, list]:
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.01)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


model = Model()
dataset = range(len(disturbed.INPUTS))
validation_loader = DataLoader(range(8), 4)
batch_size = 4
save_every = 4
seed = 1
early_stopping = EarlyStopping("loss", disturbed.MIN_IMPROVEMENT, disturbed.PATIENCE)
callbacks = [early_stopping] if disturbed.STOPS_EARLY else []
settings = {
    "accelerator": "cpu",
    "strategy": "ddp",
    "devices": 1,
    "num_nodes": 2,
    "max_epochs": disturbed.EPOCHS,
    "accumulate_grad_batches": 2,
    "logger": False,
    "enable_progress_bar": False,
}
