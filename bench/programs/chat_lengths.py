"""Sequence lengths like those of real chats, and the manual's sampler that groups them for DDP.

The distribution is fitted to the tokens of prompt plus answer of the 19,366 requests in Azure's LLM inference
trace for conversations (Patel et al., Splitwise, ISCA 2024; github.com/Azure/AzurePublicDataset, CC-BY).
results.md says how well it fits.
"""

import math
import random
import re
from typing import Any, Final, NamedTuple

from harness.local_runs import BENCH
from torch.utils.data import DistributedSampler

SAMPLER_PAGE: Final = BENCH.parent / "docs/advanced/samplers.md"


class LogNormal(NamedTuple):
    """One component of the mixture."""

    share: float
    median_tokens: int
    log_deviation: float


MIXTURE: Final = (
    LogNormal(0.18, 340, 0.42),
    LogNormal(0.22, 490, 0.07),
    LogNormal(0.34, 1490, 0.05),
    LogNormal(0.19, 1820, 0.46),
    LogNormal(0.07, 4150, 0.01),
)
"""The maximum-likelihood fit, rounded. The trace has three narrow peaks, which one log-normal would miss."""
PADDED_TOKENS: Final = 4276
"""The expected length of the longest of 32 sequences, to which a shuffled mini-batch is padded."""


def chat_tokens(count: int) -> list[float]:
    """Return the lengths of `count` chats in tokens, which are the same in every call."""
    generator = random.Random(0)
    components = generator.choices(MIXTURE, [one.share for one in MIXTURE], k=count)
    return [generator.lognormvariate(math.log(one.median_tokens), one.log_deviation) for one in components]


def similar_length_sampler(lengths: list[int], batch_size: int, rank: int, ranks: int) -> Any:
    """Return a rank's `SimilarLengthSampler`, whose code is read from the manual."""
    code = re.search(r"class SimilarLengthSampler[^`]*", SAMPLER_PAGE.read_text(encoding="utf-8"))
    if code is None:
        raise RuntimeError(f"{SAMPLER_PAGE} no longer defines the class SimilarLengthSampler")
    names: dict[str, Any] = {"random": random, "DistributedSampler": DistributedSampler}
    exec(code[0], names)
    return names["SimilarLengthSampler"](lengths, batch_size, num_replicas=ranks, rank=rank)
