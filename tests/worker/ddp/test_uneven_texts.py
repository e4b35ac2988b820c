"""The Trainer in DDP mode, on equal machines and texts of unequal length."""

import json
import os

import forked_python
import pytest

from .test_own_launcher import RANK_VARIABLES, TORCHRUN

pytestmark = pytest.mark.frameworks

SCRIPT = """
import json, random, time, torch, transformers

class Cost(torch.autograd.Function):
    trained = 0

    @staticmethod
    def forward(context, logits):
        time.sleep(0.001 * logits.size(1))
        return logits.clone()

    @staticmethod
    def backward(context, gradient):
        Cost.trained += gradient.size(1) == len(long)
        time.sleep(0.002 * gradient.size(1))
        return gradient

transformers.set_seed(0)
draw, short, long = random.Random(0), list(range(16)) * 2, list(range(16, 32)) * 6
texts = [long if draw.random() < 0.2 else short for _ in range(300)]
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(
    vocab_size=32, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=1
))
model.lm_head.register_forward_hook(lambda module, inputs, logits: Cost.apply(logits))
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=1, num_train_epochs=1, learning_rate=0.01, use_cpu=True,
    ddp_backend="gloo", ddp_find_unused_parameters=False, save_strategy="no", report_to=[], disable_tqdm=True,
)
transformers.Trainer(model, arguments, train_dataset=[{"input_ids": t, "labels": t} for t in texts]).train()
torch.distributed.all_reduce(trained := torch.tensor(Cost.trained))
loss = model(torch.tensor([long]), labels=torch.tensor([long])).loss.item()
if arguments.process_index == 0:
    open("result.json", "w").write(json.dumps([trained.item() / texts.count(long), loss]))
torch.distributed.destroy_process_group()
"""


@pytest.mark.integration
def test_the_trainer_learns_from_its_long_texts(tmp_path, fork_server):
    """Their loss is 0.23 under plain DDP, and above 1 if they are skipped for being late."""
    pytest.importorskip("transformers")
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [*TORCHRUN, "--nproc-per-node=3", "-m", "backupsync.ddp", "train.py"]
    environment = os.environ | RANK_VARIABLES
    result = forked_python.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    trained, loss = json.loads((tmp_path / "result.json").read_text())
    assert trained >= 0.95
    assert loss < 0.35
