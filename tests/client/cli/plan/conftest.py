"""The trace from which the tests of `backupsync plan` start."""

import json

import pytest
from msgspec import structs
from sample_runs.long_trace import long_trace
from sample_runs.trace_lines import header

from backupsync.trace import Gradient, TraceWriter

from .plan_runs import MANIFEST


@pytest.fixture
def trace(tmp_path):
    """A run in which rank 2 is permanently slow. `change` is applied to its trace lines."""

    def write(
        change=lambda line: line,
        updates=200,
        aggregation=(),
        traffic=None,
        sections=(),
        labels=(),
        **training,
    ):
        spec = MANIFEST["spec"] | dict(sections) | {"training": MANIFEST["spec"]["training"] | training}
        spec["aggregation"] = spec["aggregation"] | dict(aggregation)
        manifest = MANIFEST | {"metadata": MANIFEST["metadata"] | {"labels": dict(labels)}, "spec": spec}
        (tmp_path / "job.yaml").write_text(json.dumps(manifest))
        path = tmp_path / "trace.jsonl"
        path.unlink(missing_ok=True)
        with TraceWriter(path) as writer:
            writer.write(structs.replace(header("BackupSync"), manifest=manifest))
            if traffic is not None:
                writer.write(traffic)
            for line in long_trace(1, updates)[1:]:
                if isinstance(line, Gradient):
                    busy = line.compute_seconds * (10 if line.rank == 2 else 1)
                    line = structs.replace(line, busy_seconds=busy, to_the_end=True)
                writer.write(change(line))
        return path

    return write
