"""The guide's sampler gives all ranks batches of similar length in each step."""

import random
import re
from pathlib import Path
from statistics import fmean

from torch.utils.data import DataLoader, DistributedSampler

PAGE = Path(__file__).parents[2] / "docs/advanced/samplers.md"
RANKS = 3
RANDOM = random.Random(0)
LENGTHS = [min(2048, 16 + int(RANDOM.lognormvariate(5.7, 0.9))) for _ in range(3005)]


def steps_of(epoch):
    """Return each step's batches, one for each rank."""
    code = re.search(r"class SimilarLengthSampler[^`]*", PAGE.read_text(encoding="utf-8"))[0]
    names = {"random": random, "DistributedSampler": DistributedSampler}
    exec(code, names)
    loaders = []
    for rank in range(RANKS):
        sampler = names["SimilarLengthSampler"](LENGTHS, 4, num_replicas=RANKS, rank=rank)
        sampler.set_epoch(epoch)
        loaders.append(DataLoader(range(len(LENGTHS)), batch_sampler=sampler, collate_fn=tuple))
    steps = list(zip(*loaders, strict=True))
    assert len(steps) == len(loaders[0])
    return steps


def test_the_ranks_hardly_wait_for_each_other():
    padded = [[max(LENGTHS[index] for index in batch) for batch in step] for step in steps_of(0)]
    assert sum(map(fmean, padded)) > 0.98 * sum(map(max, padded))


def test_each_epoch_has_other_batches_and_no_example_twice():
    steps = steps_of(0)
    indexes = [index for step in steps for batch in step for index in batch]
    assert len(indexes) == len(set(indexes)) == 3000
    assert not set(steps) & set(steps_of(1))
