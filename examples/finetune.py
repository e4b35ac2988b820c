"""Fine-tunes a pretrained Hugging Face model, and turns the result into a folder for `from_pretrained`.

    backupsync run examples/finetune.yaml
    python examples/finetune.py out/finetune/model.safetensors out/my-model

The text is CPython's documentation of its keywords, so only the model is downloaded.
"""

import argparse
from pydoc_data.topics import topics

import torch
from safetensors.torch import load_file
from torch import nn
from transformers import AutoModelForCausalLM, AutoTokenizer

from backupsync import Program

PRETRAINED = "distilbert/distilgpt2"
HELD_OUT_BLOCKS = 8


class FineTune(Program):
    """Predict the next token. `pretrained` is a model's name on the Hub, or a folder."""

    def __init__(self, pretrained: str = PRETRAINED, block_tokens: int = 64) -> None:
        self.pretrained = pretrained
        text = " ".join(word for name in sorted(topics) for word in topics[name].split())
        tokens = AutoTokenizer.from_pretrained(pretrained)(text, verbose=False)["input_ids"]
        self.blocks = torch.tensor(tokens).unfold(0, size=block_tokens, step=block_tokens)

    def model(self) -> nn.Module:
        # BackupSync switches the model to training mode, so its dropout is on.
        return AutoModelForCausalLM.from_pretrained(self.pretrained)

    def dataset(self) -> list[torch.Tensor]:
        return list(self.blocks[HELD_OUT_BLOCKS:])

    def loss(self, model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
        return model(input_ids=batch, labels=batch).loss

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        held_out = self.blocks[:HELD_OUT_BLOCKS].to(model.device)
        return {"test_loss": self.loss(model, held_out).item()}


def export(weights: str, folder: str, pretrained: str) -> None:
    """Save the job's weights in `folder`, with the pretrained model's configuration and tokenizer."""
    # The job's file has a tied weight under both of its names, and Transformers 5.0 would load that untied.
    model = AutoModelForCausalLM.from_pretrained(pretrained)
    model.load_state_dict(load_file(weights))
    model.save_pretrained(folder)
    AutoTokenizer.from_pretrained(pretrained).save_pretrained(folder)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Turn a job's weights into a Hugging Face model.")
    parser.add_argument("weights", help="the job's model.safetensors")
    parser.add_argument("folder", help="where to save the model")
    parser.add_argument("--pretrained", default=PRETRAINED, help="the model that the job started from")
    args = parser.parse_args()
    export(args.weights, args.folder, args.pretrained)

    program = FineTune(args.pretrained)
    for source in (args.pretrained, args.folder):
        model = AutoModelForCausalLM.from_pretrained(source)
        is_tied = model.get_output_embeddings().weight is model.get_input_embeddings().weight
        print(f"{source}: test_loss {program.evaluate(model)['test_loss']:.3f}, tied weights: {is_tied}")
