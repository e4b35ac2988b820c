"""The default volume, and the sizes that the manual gives, are large enough."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import JobSpec
from backupsync.spec.defaults import VOLUME_SIZE
from backupsync.spec.quantities import parse_quantity
from backupsync_aggregator.checkpoints.file_sizes import file_sizes
from backupsync_aggregator.checkpoints.space import Usage, size_to_ask_for

ROOT = Path(__file__).parents[2]
PARAMETERS = 350_000_000
BEST = {"best": {"metric": "loss", "direction": "Minimize"}}


def text_of(file: str) -> str:
    return (ROOT / file).read_text(encoding="utf-8")


def needed(spec: JobSpec, parameters: int, tied: int = 0) -> int:
    """Return the size that the job would ask for. `tied` of its parameters have a second name."""
    entries = (
        TensorEntry("body", "float32", (parameters - tied,), "trainable"),
        TensorEntry("embedding", "float32", (tied,), "trainable", ("head",)),
    )
    sizes = replace(file_sizes(spec, Schema(entries)), trace=spec.trace.limit_bytes)
    return int(parse_quantity(size_to_ask_for(sizes, Usage(total=0, free=0), spec.checkpoint.keep)))


def with_adamw(checkpoint=None, **training) -> JobSpec:
    training |= {"iterations": 1, "batchSize": 1, "optimizer": {"name": "AdamW", "lr": 0.1}}
    training |= {"evaluation": {"everyIterations": 1}}
    sections = {"aggregation": {"workers": 2}, "training": training, "checkpoint": checkpoint or {}}
    return JobSpec.model_validate({"program": {"entrypoint": "train:Program"}, **sections})


def test_the_default_size_and_the_rule_suit_350_m_parameters_with_adamw_and_a_best_model():
    page = text_of("docs/advanced/checkpoints.md")
    (size,) = re.findall(r"storage: (\d+Gi)", page)
    assert size == VOLUME_SIZE
    (bytes_per_parameter,) = re.findall(r"(\d+) bytes per parameter", page)
    assert (
        needed(with_adamw(BEST), PARAMETERS) <= int(bytes_per_parameter) * PARAMETERS <= parse_quantity(size)
    )


def test_the_rule_for_a_moving_average():
    (bytes_per_parameter,) = re.findall(r"emaDecay`, allow (\d+)", text_of("docs/advanced/checkpoints.md"))
    assert needed(with_adamw(BEST, emaDecay=0.9), PARAMETERS) <= int(bytes_per_parameter) * PARAMETERS


@pytest.mark.parametrize(
    ("example", "parameters", "tied"),
    [
        ("gpt2", 124_500_000, 38_600_000),
        ("finetune", 82_000_000, 38_600_000),
        ("inception_v3", 27_200_000, 0),
    ],
)
def test_the_large_examples_have_room_for_their_models(example, parameters, tied):
    *_, job = yaml.safe_load_all(text_of(f"examples/{example}.yaml"))
    spec = JobSpec.model_validate(job["spec"])
    assert needed(spec, parameters, tied) <= parse_quantity(VOLUME_SIZE)
