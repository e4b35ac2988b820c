"""The memory that the manual gives is what the job computes."""

import re
from pathlib import Path

import pytest
import torch
from torch.torch_version import TorchVersion

from backupsync.analysis.memory_needs import ContainerMemory, MemoryNeeds
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.kube.template_validation import template_problems
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import BackupSyncJob, load_manifest, parse_manifest
from backupsync.spec.short_forms import with_shards
from backupsync_aggregator.store.memory_estimate import estimate_memory

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "finetune.yaml"
DISTILGPT2_PARAMETERS = 81_912_576


def needs_of(job: BackupSyncJob, parameters: int, shards: int = 3, workers: int = 3) -> MemoryNeeds:
    schema = Schema((TensorEntry("weights", "float32", (parameters,), "trainable"),))
    return estimate_memory(with_shards(expected_job(job), shards).spec, schema, workers)


def set_torch_build(monkeypatch, version: str, cuda: str | None) -> None:
    monkeypatch.setattr(torch, "__version__", TorchVersion(version))
    monkeypatch.setattr(torch.version, "cuda", cuda)


def test_the_complete_manifest_is_the_example_with_the_computed_memory(monkeypatch):
    set_torch_build(monkeypatch, "2.16.0", cuda="13.2")  # the largest build, to suit any image
    page = (ROOT / "docs" / "advanced" / "gpus.md").read_text(encoding="utf-8")
    (manifest,) = re.findall(r"```yaml\n(apiVersion[^`]*name: finetune[^`]*)```", page)
    job = parse_manifest(manifest)
    example = load_manifest(EXAMPLE).spec

    assert not list(template_problems(job))
    assert (job.spec.program, job.spec.aggregation) == (example.program, example.aggregation)
    assert expected_job(job).has_auto_shards
    for role, mebibytes in needs_of(job, DISTILGPT2_PARAMETERS).by_role.items():
        assert ContainerMemory.in_spec(job.spec, role) == ContainerMemory(f"{mebibytes}Mi", f"{mebibytes}Mi")


def test_the_table_of_sizes(monkeypatch):
    monkeypatch.setattr(torch.version, "cuda", None)
    page = (ROOT / "docs" / "advanced" / "shards.md").read_text(encoding="utf-8")
    job = load_manifest(EXAMPLE)
    rows = []
    for million in (25, 82, 124, 350, 1000):
        parameters = million * 10**6
        sizes = (
            needs_of(job, parameters).shard_mebibytes,
            needs_of(job, parameters, shards=8, workers=8).shard_mebibytes,
            needs_of(job, parameters, shards=1).aggregator_mebibytes,
        )
        rows.append(f"| {million:,} M | " + " | ".join(f"{size / 1024:.1f}Gi" for size in sizes) + " |")
    assert re.findall(r"^\| [\d,]+ M .*", page, re.MULTILINE) == rows


@pytest.mark.parametrize(("version", "mebibytes"), [("2.6.0", 80), ("2.7.0", 160), ("2.16.0", 160)])
def test_what_a_cuda_build_adds(monkeypatch, version, mebibytes):
    job = load_manifest(EXAMPLE)
    set_torch_build(monkeypatch, version, cuda=None)
    with_cpu_build = needs_of(job, DISTILGPT2_PARAMETERS).by_role
    set_torch_build(monkeypatch, version, cuda="12.6")
    with_cuda_build = needs_of(job, DISTILGPT2_PARAMETERS).by_role

    assert with_cuda_build == {role: size + mebibytes for role, size in with_cpu_build.items()}
