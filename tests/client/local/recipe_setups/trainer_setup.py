"""The Trainer that the recipe leaves to its user."""

import disturbed
import torch
from transformers import EarlyStoppingCallback, Trainer, TrainingArguments


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.network = disturbed.new_network()

    def forward(self, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": disturbed.loss_of(self.network, labels, trainer.state.global_step + 1)}


early_stopping = EarlyStoppingCallback(disturbed.PATIENCE, disturbed.MIN_IMPROVEMENT)
by_epoch = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
arguments = TrainingArguments(
    "out",
    use_cpu=True,
    ddp_backend="gloo",
    report_to="none",
    disable_tqdm=True,
    learning_rate=0.01,
    num_train_epochs=disturbed.EPOCHS,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    save_total_limit=1,
    **(by_epoch if disturbed.STOPS_EARLY else {"save_steps": 4}),
)
examples = [{"labels": index} for index in range(len(disturbed.INPUTS))]
callbacks = [early_stopping] if disturbed.STOPS_EARLY else []
trainer = Trainer(Model(), arguments, train_dataset=examples, eval_dataset=examples, callbacks=callbacks)
