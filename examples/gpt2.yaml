# Fine-tunes GPT-2 from its public weights. The loss is averaged over tokens, not over texts.
#   backupsync run examples/gpt2.yaml           locally: runs gpt2.py from this directory
#   kubectl apply -f examples/gpt2.yaml         on a cluster: runs the copy in the ConfigMap
# The worker image must also contain transformers; see docs/advanced/bring-your-own-image.md.
apiVersion: v1
kind: ConfigMap
metadata:
  name: gpt2-program
data:
  # gpt2.py, by embed.py
  gpt2.py: |
    """Fine-tunes GPT-2 from its public weights on CPython's documentation of its keywords.

    Each worker downloads the weights from Hugging Face when it starts, and caches them on its machine.
    """

    from pydoc_data.topics import topics
    from typing import Any

    import torch
    from torch import nn
    from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForLanguageModeling

    from backupsync import Program

    HELD_OUT = 32


    class GPT2(Program):
        """Predict the next token of a paragraph."""

        def __init__(self, name: str = "openai-community/gpt2", length: int = 128) -> None:
            self.name = name
            tokenizer = AutoTokenizer.from_pretrained(name)
            tokenizer.pad_token = tokenizer.eos_token
            texts = "\n\n".join(topics[name] for name in sorted(topics)).split("\n\n")
            paragraphs = [" ".join(text.split()) for text in texts if len(text) > 200]
            self.texts = [tokenizer(text, truncation=True, max_length=length) for text in paragraphs]
            self.collate = DataCollatorForLanguageModeling(tokenizer, mlm=False)

        def model(self) -> nn.Module:
            return AutoModelForCausalLM.from_pretrained(self.name)

        def dataset(self) -> list[Any]:
            return self.texts[HELD_OUT:]

        def loss(self, model: nn.Module, batch: Any) -> tuple[torch.Tensor, torch.Tensor]:
            # The loss is a mean over tokens, not over texts, so it is weighted by the token count.
            tokens = (batch["labels"][:, 1:] != -100).sum()
            return model(**batch).loss, tokens

        def evaluate(self, model: nn.Module) -> dict[str, float]:
            batch = self.collate(self.texts[:HELD_OUT]).to(model.device)
            return {"test_loss": self.loss(model, batch)[0].item()}
  # end of gpt2.py
---
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: gpt2
spec:
  program:
    entrypoint: gpt2:GPT2
    configMap: gpt2-program  # on a cluster, the code comes from this ConfigMap
    args: {name: openai-community/gpt2, length: 128}  # distilbert/distilgpt2 is two thirds of its size
  aggregation:
    workers: 2
    backupWorkers: 1
    adaptiveWait: true  # also uses the backup's gradient if it is only just late
  training:
    epochs: 1
    batchSize: 16
    accumulate: 4
    optimizer:
      name: AdamW
      lr: 0.00005
      weight_decay: 0.01
      groups:
        - {match: ["*.ln_*", "*.bias"], weight_decay: 0.0}
    warmup: {examples: 160}
  checkpoint:
    path: out/gpt2
