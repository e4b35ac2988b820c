"""An ordinary Lightning script, which runs in DDP mode.

Run it alone with `python lightning_digits.py`, or with backup workers:
`backupsync run --workers 2 --backup-workers 1 lightning_digits.py`. It needs the extras `lightning` and
`examples`.
"""

import argparse
import os

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split
from torchmetrics.classification import MulticlassAccuracy


class Classifier(lightning.LightningModule):
    def __init__(self, lr):
        super().__init__()
        self.save_hyperparameters({"lr": lr})
        self.layers = nn.Sequential(
            nn.Linear(64, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Dropout(0.1), nn.Linear(128, 10)
        )
        stages = ("train", "val", "test")
        self.accuracy = nn.ModuleDict({f"{stage}_accuracy": MulticlassAccuracy(10) for stage in stages})

    def loss(self, batch, stage):
        images, labels = batch
        logits = self.layers(images)
        loss = nn.functional.cross_entropy(logits, labels)
        accuracy = self.accuracy[f"{stage}_accuracy"]
        accuracy(logits, labels)
        # The scheduler must see the same validation loss in all ranks.
        metrics = {f"{stage}_loss": loss, f"{stage}_accuracy": accuracy}
        self.log_dict(metrics, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def training_step(self, batch):
        return self.loss(batch, "train")

    def validation_step(self, batch):
        self.loss(batch, "val")

    def test_step(self, batch):
        self.loss(batch, "test")

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=self.hparams.lr)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.3, patience=1)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "val_loss"}


def main():
    parser = argparse.ArgumentParser(description="Classify handwritten digits with Lightning.")
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--out", default="out")
    options = parser.parse_args()

    lightning.seed_everything(0)
    images, labels = load_digits(return_X_y=True)
    digits = TensorDataset(torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels))
    train, val, test = random_split(digits, [0.7, 0.15, 0.15])

    devices = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    trainer = lightning.Trainer(
        strategy="ddp",
        devices=devices,
        num_nodes=int(os.environ.get("WORLD_SIZE", "1")) // devices,
        max_epochs=options.epochs,
        gradient_clip_val=1.0,
        logger=CSVLogger(options.out, name="lightning-digits"),
        log_every_n_steps=10,
        callbacks=[
            ModelCheckpoint(monitor="val_loss", save_last=True),
            EarlyStopping("val_loss", patience=4),
        ],
    )
    loader = DataLoader(train, batch_size=32, shuffle=True, drop_last=True)
    trainer.fit(Classifier(options.lr), loader, DataLoader(val, batch_size=256))
    trainer.test(dataloaders=DataLoader(test, batch_size=256), ckpt_path="best")


if __name__ == "__main__":
    main()
