"""Tiny, randomly initialized public architectures, as programs for BackupSync and `reference_loop.py`.

An architecture is one function: `images` get (image, class), `text` gets token ids and is its own label.
"""

import copy
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset
from training_cases.held_back import hold_back_parameters

from backupsync_worker import Program

CLASSES, TOKENS, LENGTH, EXAMPLES = 4, 64, 12, 96
SMALL = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "vocab_size": TOKENS}
HEADS = {"num_attention_heads": 2}

Make = Callable[[], nn.Module]
ARCHITECTURES: dict[str, tuple[str, Make]] = {}


def architecture(kind: str) -> Callable[[Make], Make]:
    def note(make: Make) -> Make:
        ARCHITECTURES[make.__name__] = kind, make
        return make

    return note


class Zoo(Program):
    """Train the architecture of this name."""

    def __init__(self, architecture: str, held_back: bool = False) -> None:
        if held_back:
            hold_back_parameters()
        self.kind, self.make = ARCHITECTURES[architecture]

    def model(self) -> nn.Module:
        return self.make()

    def dataset(self) -> TensorDataset:
        random = torch.Generator().manual_seed(1)
        if self.kind == "images":
            images = torch.randn(EXAMPLES, 3, 32, 32, generator=random)
            return TensorDataset(images, images.flatten(1)[:, :CLASSES].argmax(1))
        return TensorDataset(torch.randint(3, TOKENS, (EXAMPLES, LENGTH), generator=random))

    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        if self.kind == "images":
            images, classes = batch
            return nn.functional.cross_entropy(model(images), classes)
        return model(input_ids=batch[0], labels=batch[0]).loss

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        device = next(model.parameters()).device
        return {"loss": self.loss(model, [t[:16].to(device) for t in self.dataset().tensors]).item()}


class Restless(nn.Module):
    """Modifies itself: unfreezes a part, updates a teacher, bounds a table and tracks extremes."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(3, 4, 3, stride=4), nn.BatchNorm2d(4), nn.Tanh(), nn.Flatten())
        self.head = nn.Linear(256, CLASSES)
        self.teacher = copy.deepcopy(self.head).requires_grad_(False)
        self.table = nn.Embedding(8, CLASSES, max_norm=1.0)
        self.body.requires_grad_(False)
        self.calls = 0
        self.register_buffer("highest", torch.tensor([-torch.inf]))
        self.register_buffer("mean", torch.zeros(()), persistent=False)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        features = self.body(images)
        if self.training:
            self._change(features.detach())
        scores = self.head(features - self.mean) + 0.1 * self.teacher(features)
        # It modifies the rows that it reads, so an evaluation in the reference loop would change the model.
        rows = torch.arange(self.calls % 8, 8, device=images.device)
        return scores + self.table(rows).mean(0) if self.training else scores

    def _change(self, features: torch.Tensor) -> None:
        self.calls += 1
        self.body.requires_grad_(self.calls > 4)
        if self.highest.numel() == 1:
            self.highest.resize_(256).fill_(-torch.inf)
        self.highest.copy_(torch.maximum(self.highest, features.amax(0)))
        self.mean.lerp_(features.mean(), 0.1)
        for teacher, head in zip(self.teacher.parameters(), self.head.parameters(), strict=True):
            teacher.data = teacher.data * 0.9 + head.data * 0.1


@architecture("images")
def restless():
    return Restless()


# ---- parameters that are read outside their modules --------------------------------------------------------


class ReadsAhead(nn.Module):
    """Scales its input by what `read` makes of the last layer's weight, before any layer has run."""

    def __init__(self, read: Any = None) -> None:
        super().__init__()
        layers = nn.Flatten(), nn.Linear(48, 64), nn.Tanh(), nn.Linear(64, 64), nn.Linear(64, CLASSES)
        self.layers, self.read, self.calls = nn.Sequential(nn.AvgPool2d(8), *layers), read, 0

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        self.calls += self.training
        return self.layers(images * (self.read(self, self.layers[-1].weight) if self.training else 1))


class InThread(ReadsAhead):
    def forward(self, images: torch.Tensor) -> torch.Tensor:
        return _in_thread(lambda: self.layers(images))


def _in_thread(function: Any) -> Any:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def _kept_view(model: nn.Module, weight: torch.Tensor) -> float:
    if model.calls == 1:
        model.view = weight.detach().numpy()
    return float(model.view.sum())


def _rejects_nan(model: nn.Module, weight: torch.Tensor) -> float:
    return int(100 * _kept_view(model, weight)) / 100


@torch.no_grad()
def _teacher(*_: Any) -> torch.Tensor:
    """The fast path of a model in eval mode, which is no part of the trained one, rounds differently."""
    layer = nn.TransformerEncoderLayer(32, 2, 32, batch_first=True).eval()
    return layer(torch.randn(2, 9, 32)).pow(3).mean()


def _late_write(model: nn.Module, weight: torch.Tensor) -> float:
    if model.calls == 6:
        weight.data.mul_(0.5)
    return 1.0


def _reads_ahead(name: str) -> nn.Module:
    if name == "teacher":
        return ReadsAhead(_teacher)
    if name == "compiled":
        return ReadsAhead(torch.compile(lambda _, weight: weight.sum(), backend="eager"))
    return InThread() if name == "all_in_thread" else ReadsAhead(READS[name])


HIDDEN_READS = {
    "kept_view": _kept_view,
    "rejects_nan": _rejects_nan,
    "read_in_thread": lambda _, weight: _in_thread(weight.sum),
}
READS = HIDDEN_READS | {
    "penalty_first": lambda model, _: sum(one.square().mean() for one in model.parameters()),
    "numpy_read": lambda _, weight: float(weight.detach().numpy().sum()),
    "late_read": lambda model, weight: weight.tolist()[0][0] if model.calls > 5 else 1.0,
    "late_vmap": lambda model, weight: torch.vmap(torch.sum)(weight).mean() if model.calls > 5 else 1.0,
    "late_write": _late_write,
}
UNGUARDED = {"compiled": "torch.compile", "teacher": "fast path", "all_in_thread": "another thread"}
"""The cause that each one's warning names."""
ARCHITECTURES |= {name: ("images", partial(_reads_ahead, name)) for name in (*READS, *UNGUARDED)}


# ---- images ------------------------------------------------------------------------------------------------


def _timm(name: str, **options: Any) -> nn.Module:
    import timm

    return timm.create_model(name, num_classes=CLASSES, **options)


@architecture("images")
def resnet():
    return _timm("test_resnet")


@architecture("images")
def efficientnet():
    return _timm("test_efficientnet", drop_rate=0.2, drop_path_rate=0.1)


@architecture("images")
def convnext():
    return _timm("test_convnext", drop_path_rate=0.1)


@architecture("images")
def vision_transformer():
    return _timm("test_vit", img_size=32, proj_drop_rate=0.1)


@architecture("images")
def swin():
    import torchvision

    sizes = {
        "patch_size": [4, 4],
        "window_size": [4, 4],
        "embed_dim": 8,
        "depths": [2, 2],
        "num_heads": [2, 2],
    }
    return torchvision.models.SwinTransformer(**sizes, stochastic_depth_prob=0.1, num_classes=CLASSES)


@architecture("images")
def normalizer_free():
    return _timm("test_nfnet")


@architecture("images")
def shufflenet():
    import torchvision

    return torchvision.models.ShuffleNetV2([1, 1, 1], [8, 16, 32, 64, 64], num_classes=CLASSES)


@architecture("images")
def densenet():
    import torchvision

    return torchvision.models.DenseNet(8, (2, 2), 16, drop_rate=0.1, num_classes=CLASSES)


# ---- text --------------------------------------------------------------------------------------------------


@architecture("text")
def gpt2():
    from transformers import GPT2Config, GPT2LMHeadModel

    return GPT2LMHeadModel(GPT2Config(vocab_size=TOKENS, n_positions=LENGTH, n_embd=16, n_layer=2, n_head=2))


@architecture("text")
def llama():
    from transformers import LlamaConfig, LlamaForCausalLM

    return LlamaForCausalLM(LlamaConfig(**SMALL, **HEADS, num_key_value_heads=1, pad_token_id=0))


@architecture("text")
def gemma():
    from transformers import Gemma2Config, Gemma2ForCausalLM

    return Gemma2ForCausalLM(Gemma2Config(**SMALL, **HEADS, num_key_value_heads=1, head_dim=8))


@architecture("text")
def bert():
    from transformers import BertConfig, BertForMaskedLM

    return BertForMaskedLM(BertConfig(**SMALL, **HEADS, max_position_embeddings=LENGTH))


@architecture("text")
def albert():
    from transformers import AlbertConfig, AlbertForMaskedLM

    return AlbertForMaskedLM(AlbertConfig(**SMALL, **HEADS, embedding_size=8))


@architecture("text")
def deberta():
    from transformers import DebertaV2Config, DebertaV2ForMaskedLM

    return DebertaV2ForMaskedLM(
        DebertaV2Config(**SMALL, **HEADS, relative_attention=True, pos_att_type=["p2c", "c2p"])
    )


@architecture("text")
def t5():
    from transformers import T5Config, T5ForConditionalGeneration

    config = T5Config(vocab_size=TOKENS, d_model=16, d_kv=8, d_ff=32, num_layers=2, num_heads=2)
    config.decoder_start_token_id = 0
    return T5ForConditionalGeneration(config)


@architecture("text")
def bart():
    from transformers import BartConfig, BartForConditionalGeneration

    sizes = {f"{side}_{what}": 2 for side in ("encoder", "decoder") for what in ("layers", "attention_heads")}
    widths = {"encoder_ffn_dim": 32, "decoder_ffn_dim": 32, "max_position_embeddings": 32}
    return BartForConditionalGeneration(BartConfig(vocab_size=TOKENS, d_model=16, **sizes, **widths))


@architecture("text")
def mixtral():
    from transformers import MixtralConfig, MixtralForCausalLM

    experts = {"num_local_experts": 4, "num_experts_per_tok": 2, "output_router_logits": True}
    return MixtralForCausalLM(MixtralConfig(**SMALL, **HEADS, num_key_value_heads=1, **experts))


@architecture("text")
def deepseek():
    from transformers import DeepseekV3Config, DeepseekV3ForCausalLM

    experts = {"n_routed_experts": 4, "num_experts_per_tok": 2, "n_group": 2, "topk_group": 1}
    ranks = {
        "q_lora_rank": 8,
        "kv_lora_rank": 8,
        "qk_rope_head_dim": 4,
        "qk_nope_head_dim": 4,
        "v_head_dim": 8,
    }
    sizes = SMALL | HEADS | {"moe_intermediate_size": 16, "first_k_dense_replace": 1}
    return DeepseekV3ForCausalLM(DeepseekV3Config(**sizes, **experts, **ranks, num_key_value_heads=2))


@architecture("text")
def mamba():
    from transformers import MambaConfig, MambaForCausalLM

    return MambaForCausalLM(MambaConfig(vocab_size=TOKENS, hidden_size=16, state_size=4, num_hidden_layers=2))


@architecture("text")
def rwkv():
    from transformers import RwkvConfig, RwkvForCausalLM

    return RwkvForCausalLM(RwkvConfig(**SMALL, attention_hidden_size=16, context_length=LENGTH))


@architecture("text")
def lora():
    from peft import LoraConfig, get_peft_model

    return get_peft_model(llama(), LoraConfig(r=4, lora_dropout=0.1, target_modules=["q_proj", "v_proj"]))
