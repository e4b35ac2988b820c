"""Script that passes two new metrics from the aggregator's status to the client, and prints each stage."""

import json
import runpy
import sys

import msgspec

from backupsync.planner.lifecycle import strip_metrics
from backupsync.planner.lifecycle.types.status import JobStatus, MemberIntent, RankHistory
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.spec import parse_manifest
from backupsync_client.cluster.types import job_of
from backupsync_operator.render import Images
from backupsync_operator.status.builder import StatusInputs, memory_of, status_of

job = parse_manifest(json.dumps({
    "apiVersion": "backupsync.dev/v1alpha1", "kind": "BackupSyncJob", "metadata": {"name": "a"},
    "spec": {
        "program": {"script": "train.py"}, "aggregation": {"workers": 1},
        "training": {"iterations": 9, "batchSize": 8, "optimizer": {"lr": 1}},
    },
}))  # fmt: skip
worker = {"rank": 0, "attempt": 1, "start": 0, "state": "Live", "phase": "data", "peak_bytes": 7}
reported = {"job": "a", "uid": "u", "epoch": 1, "phase": "Training", "token_rate": 2.5, "members": [worker]}
memory = JobStatus(
    members=(MemberIntent(rank=0, attempt=1),),
    ranks=(RankHistory(rank=0, attempts=1),),
    progress=strip_metrics(msgspec.convert(reported, AggregatorStatus)),
)
view = StatusInputs(job, 1, (), Images(worker="w", aggregator="a"), "0")
status = status_of(memory_of(status_of(memory, view, None, 0.0)), view, None, 0.0)  # as after a restart
client = msgspec.to_builtins(job_of({"status": status}))  # fmt: skip
print(json.dumps([status, client, runpy.run_path(sys.argv[1])["text"]()]))
