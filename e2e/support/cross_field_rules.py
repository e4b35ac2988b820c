"""An invalid and a valid manifest for each rule that involves several fields."""

from typing import NamedTuple

import yaml

from backupsync.spec import ManifestError, parse_manifest
from support.api import Object

ELSEWHERE = "example.com/nobody"
SMALL: Object = {
    "apiVersion": "backupsync.dev/v1alpha1",
    "kind": "BackupSyncJob",
    "metadata": {"name": "small"},
    "spec": {
        "program": {"entrypoint": "digits:Digits", "args": {"hidden": 64}},
        "aggregation": {"workers": 4, "backupWorkers": 2},
        "training": {"iterations": 400, "batchSize": 32, "optimizer": {"lr": 0.1, "momentum": 0.9}},
        "worker": {"template": {"spec": {"containers": [{"name": "worker", "new": {"field": 1}}]}}},
        "runPolicy": {"managedBy": ELSEWHERE},
    },
}


class Case(NamedTuple):
    """An invalid change, and a similar valid one."""

    bad: Object
    good: Object


def _training(**fields: object) -> Object:
    """Return the change that leaves only these fields in `training`."""
    return {"training": dict.fromkeys(SMALL["spec"]["training"]) | fields}


WITH_DDP: Object = {
    "program": {"entrypoint": None, "args": None, "script": "train.py", "ddp": True},
    "training": None,
}
"""The change that makes the small job a DDP job."""


_SHARED_VOLUME: Object = {"checkpoint": {"volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteMany"]}}}}


def _enforced(workers: int, **stragglers: object) -> Object:
    """Return the change to a job without backup workers in mode Enforce."""
    return {
        "aggregation": {"workers": workers, "backupWorkers": 0},
        "stragglers": {"mode": "Enforce", **stragglers},
    }


def _with_ddp(bad: Object, good: Object) -> Case:
    return Case(
        *(WITH_DDP | c | {"program": WITH_DDP["program"] | c.get("program", {})} for c in (bad, good))
    )


CROSS_FIELD = {
    "DDP with a script and a module": _with_ddp(
        {"program": {"module": "a.b"}}, {"program": {"module": "a.b", "script": None}}
    ),
    "DDP with an entrypoint": _with_ddp({"program": {"script": None, "entrypoint": "a:B"}}, {}),
    "a module without DDP": Case(
        {"program": {"entrypoint": None, "module": "a"}}, {"program": {"ddp": False}}
    ),
    "resumes without DDP": Case({"program": {"resumes": True}}, {"program": {"resumes": False}}),
    "shuffles without DDP": Case({"program": {"shuffles": True}}, {"program": {"shuffles": False}}),
    "savesOnSigterm without resumes": Case(
        {"program": {"savesOnSigterm": True}}, {"program": {"savesOnSigterm": False}}
    ),
    "a hang timeout without DDP": Case(
        {"runPolicy": {"hangTimeoutSeconds": 600}}, WITH_DDP | {"runPolicy": {"hangTimeoutSeconds": 600}}
    ),
    "an adaptive wait with DDP": Case(
        WITH_DDP | {"aggregation": {"adaptiveWait": True}}, {"aggregation": {"adaptiveWait": True}}
    ),
    "an overlap with local steps": Case(
        {"aggregation": {"overlapForward": True, "localSteps": 2}}, {"aggregation": {"overlapForward": True}}
    ),
    "a skip policy without DDP": Case(
        {"aggregation": {"skipPolicy": "Throughput"}},
        WITH_DDP | {"aggregation": {"skipPolicy": "IterationTime"}},
    ),
    "a chief": Case(
        WITH_DDP | {"program": WITH_DDP["program"] | {"ddp": None, "chief": True}},
        {"program": {"chief": False}},
    ),
    "DDP with a chief": _with_ddp({"program": {"chief": True}}, {"program": {"chief": False}}),
    "a chief's template": Case({"chief": {"template": {"metadata": {}}}}, {"chief": None}),
    "DDP with a chief's template": _with_ddp({"chief": {}}, {"worker": {"processes": 3}}),
    "DDP with args": _with_ddp({"program": {"args": {}}}, {"program": {"argv": ["-x"], "resumes": True}}),
    "DDP with shards": _with_ddp({"aggregation": {"shards": 2}}, {"aggregation": {"shards": 1}}),
    "DDP with Auto shards": _with_ddp({"aggregation": {"shards": 128}}, {"aggregation": {"shards": "Auto"}}),
    "DDP with local steps": _with_ddp({"aggregation": {"localSteps": 2}}, {"aggregation": {"localSteps": 1}}),
    "DDP in Async": _with_ddp(
        {"aggregation": {"mode": "Async", "backupWorkers": 0}},
        {"aggregation": {"mode": "Sync", "backupWorkers": 0}},
    ),
    "DDP with compression": _with_ddp(
        {"aggregation": {"wire": {"compression": "Int8"}}}, {"aggregation": {"wire": {"port": 7000}}}
    ),
    "DDP with a quorum": _with_ddp(
        {"aggregation": {"belowQuorum": {"policy": "Shrink"}}},
        {"aggregation": {"belowQuorum": {"deadlineSeconds": 600}}},
    ),
    "DDP with encryption": _with_ddp({"security": {"encryption": "Curve"}}, {}),
    "DDP with a warm start": _with_ddp({"checkpoint": {"from": {"job": "a"}}}, {"checkpoint": {"path": "a"}}),
    "DDP with an optimizer": _with_ddp(_training(optimizer={"lr": 1}), _training()),
    "DDP with a seed": _with_ddp(_training(seed=1), _training(threads=2)),
    "DDP with accumulation": _with_ddp(_training(accumulate=2), _training(accumulate=1)),
    "DDP with evaluations": _with_ddp(
        _training(evaluation={"deadlineSeconds": 5}), _training(evaluation={"deadlineSeconds": 300})
    ),
    "no training": Case({"training": None}, WITH_DDP),
    "no training and no DDP": _with_ddp({"program": {"ddp": False}}, {}),
    "no batch size": Case({"training": {"batchSize": None}}, WITH_DDP | _training(threads=2)),
    "a script without an optimizer": Case(
        {"program": {"entrypoint": None, "script": "train.py"}, "training": {"optimizer": None}},
        {"training": {"optimizer": None}},
    ),
    "entrypoint and script": Case(
        {"program": {"script": "train.py"}}, {"program": {"entrypoint": None, "script": "train.py"}}
    ),
    "no program": Case({"program": {"entrypoint": None}}, {}),
    "too many workers": Case(
        {"aggregation": {"workers": 900, "backupWorkers": 200}},
        {"aggregation": {"workers": 900, "backupWorkers": 100}},
    ),
    "backups in Sync": Case(
        {"aggregation": {"mode": "Sync"}}, {"aggregation": {"mode": "Sync", "backupWorkers": 0}}
    ),
    "backups in Async": Case(
        {"aggregation": {"mode": "Async"}}, {"aggregation": {"mode": "Async", "backupWorkers": 0}}
    ),
    "staleness in BackupSync": Case(
        {"aggregation": {"maxStaleness": 3}},
        {"aggregation": {"mode": "Async", "backupWorkers": 0, "maxStaleness": 3}},
    ),
    "choose in Sync": Case(
        {"aggregation": {"mode": "Sync", "backupWorkers": 0, "choose": "Adapt"}},
        {"aggregation": {"mode": "Sync", "backupWorkers": 0, "choose": "Never"}},
    ),
    "a best model without evaluations": Case(
        {"checkpoint": {"best": {"metric": "m", "direction": "Minimize"}}},
        {
            "checkpoint": {"best": {"metric": "m", "direction": "Minimize"}},
            "training": {"evaluation": {"everyEpochs": 1}},
        },
    ),
    "a stop without a condition": Case(
        {"training": {"evaluation": {"everyEpochs": 1}, "stopWhen": {"metric": "m"}}},
        {"training": {"evaluation": {"everyEpochs": 1}, "stopWhen": {"metric": "m", "below": 0}}},
    ),
    "patience without a direction": Case(
        {"training": {"evaluation": {"everyEpochs": 1}, "stopWhen": {"metric": "m", "noBetterFor": 2}}},
        {
            "training": {
                "evaluation": {"everyEpochs": 1},
                "stopWhen": {"metric": "m", "noBetterFor": 2, "direction": "Maximize"},
            }
        },
    ),
    "two warm starts": Case(
        {"training": {"initFrom": "s3://a/b"}, "checkpoint": {"from": {"job": "a"}}},
        {"training": {"initFrom": "s3://a/b"}},
    ),
    "local steps in Async": Case(
        {"aggregation": {"mode": "Async", "backupWorkers": 0, "localSteps": 2}},
        {"aggregation": {"mode": "Async", "backupWorkers": 0, "localSteps": 1}},
    ),
    "shards in Async": Case(
        {"aggregation": {"mode": "Async", "backupWorkers": 0, "shards": 2}},
        {"aggregation": {"mode": "Async", "backupWorkers": 0, "shards": 1}},
    ),
    "Auto shards in Async": Case(
        {"aggregation": {"mode": "Async", "backupWorkers": 0, "shards": 128}},
        {"aggregation": {"mode": "Async", "backupWorkers": 0, "shards": "Auto"}},
    ),
    "Auto shards and their long form": Case(
        {"aggregation": {"shards": "Auto", "mirrorShards": True}},
        {"aggregation": {"shards": "Auto", "mirrorShards": False}},
    ),
    "too many shards": Case({"aggregation": {"shards": 129}}, {"aggregation": {"shards": 128}}),
    "auto in lower case": Case({"aggregation": {"shards": "auto"}}, {"aggregation": {"shards": "Auto"}}),
    "mirrors without shards": Case(
        {"aggregation": {"mirrorShards": True}}, {"aggregation": {"mirrorShards": True, "shards": 2}}
    ),
    "storage and its long form": Case(
        {"checkpoint": {"storage": "1Gi", "volumeClaimTemplate": {"spec": {}}}},
        {"checkpoint": {"storage": "1Gi"}},
    ),
    "storage in GB": Case({"checkpoint": {"storage": "10GB"}}, {"checkpoint": {"storage": "0.5Gi"}}),
    "a ConfigMap and an archive": Case(
        {"program": {"configMap": "code", "archive": {"sha256": "0" * 64}}},
        {"program": {"configMap": "code"}},
    ),
    "an outer optimizer alone": Case(
        {"aggregation": {"outerOptimizer": {"lr": 1}}},
        {"aggregation": {"outerOptimizer": {"lr": 1}, "localSteps": 2}},
    ),
    "a local state alone": Case(
        {"aggregation": {"localState": "Reset"}},
        {"aggregation": {"localState": "Reset", "localSteps": 2}},
    ),
    "scaled local steps": Case(
        {"aggregation": {"localSteps": 2}, "training": {"scaling": "Linear"}},
        {"aggregation": {"localSteps": 1}, "training": {"scaling": "Linear"}},
    ),
    "uneven processes": Case({"worker": {"processes": 3}}, {"worker": {"processes": 4}}),
    "no processes": Case({"worker": {"processes": 0}}, {"worker": {"processes": "Auto"}}),
    "processes on one GPU": Case(
        {"worker": {"processes": "Auto"}, "training": {"device": "cuda:1"}},
        {"worker": {"processes": 1}, "training": {"device": "cuda:1"}},
    ),
    "8 bits of 16": Case(
        {"aggregation": {"wire": {"compression": "Int8", "dtype": "bfloat16"}}},
        {"aggregation": {"wire": {"compression": "Int8"}}},
    ),
    "minimum above N": Case(
        {"aggregation": {"belowQuorum": {"policy": "Shrink", "minimum": 5}}},
        {"aggregation": {"belowQuorum": {"policy": "Shrink", "minimum": 4}}},
    ),
    "timeout below two heartbeats": Case(
        {"aggregation": {"wire": {"timeoutSeconds": 1.5}}}, {"aggregation": {"wire": {"timeoutSeconds": 2}}}
    ),
    "stall below timeout": Case(
        {"aggregation": {"wire": {"stallSeconds": 5}}}, {"aggregation": {"wire": {"stallSeconds": 10}}}
    ),
    "no training length": Case({"training": {"iterations": None}}, {}),
    "iterations and epochs": Case(
        {"training": {"epochs": 3}}, {"training": {"iterations": None, "epochs": 3}}
    ),
    "iterations and examples": Case(
        {"training": {"examples": 9}}, {"training": {"iterations": None, "examples": 9}}
    ),
    "examples and epochs": Case({"training": {"iterations": None, "examples": 9, "epochs": 2}}, {}),
    "three training lengths": Case({"training": {"examples": 9, "epochs": 2}}, {}),
    "accumulate that does not divide": Case({"training": {"accumulate": 5}}, {"training": {"accumulate": 8}}),
    "a minimum above the batch size": Case(
        {"training": {"batchSize": 8, "minBatchSize": 9}}, {"training": {"batchSize": 8, "minBatchSize": 8}}
    ),
    "a minimum batch size that does not divide": Case(
        {"training": {"accumulate": 2, "minBatchSize": 2}, "worker": {"processes": 2}},
        {"training": {"accumulate": 2, "minBatchSize": 4}, "worker": {"processes": 2}},
    ),
    "a minimum batch size with local steps": Case(
        {"training": {"minBatchSize": 4}, "aggregation": {"localSteps": 2}},
        {"training": {"minBatchSize": 4}, "aggregation": {"localSteps": 1}},
    ),
    "DDP with a minimum batch size": _with_ddp(_training(minBatchSize=1), {}),
    "more peers than workers": Case(
        {"stragglers": {"mode": "Enforce", "rule": "Threshold", "minimumPeers": 6}},
        {"stragglers": {"mode": "Enforce", "rule": "Threshold", "minimumPeers": 5}},
    ),
    "too few workers, unless there is only one": Case(
        _enforced(2, rule="Threshold"), _enforced(1, rule="Threshold")
    ),
    "too few workers for a tuned ratio": Case(
        _enforced(4, slow={"ratio": 2}), _enforced(4, slow={"ratio": 1.5, "deviations": 3})
    ),
    "too few workers for tuned patience": Case(
        _enforced(2, patience={"withSlack": 7}), _enforced(2, patience={"withSlack": 7}, rule="BreakEven")
    ),
    "too few workers in mode Async": Case(
        _enforced(4, rule="BreakEven") | {"aggregation": {"mode": "Async", "workers": 4, "backupWorkers": 0}},
        _enforced(5) | {"aggregation": {"mode": "Async", "workers": 5, "backupWorkers": 0}},
    ),
    "too few workers for DDP that does not save on SIGTERM": _with_ddp(
        _enforced(3), _enforced(3) | {"program": {"resumes": True, "savesOnSigterm": True}} | _SHARED_VOLUME
    ),
    "window without samples": Case(
        {"stragglers": {"window": {"iterations": 19}}}, {"stragglers": {"window": {"iterations": 20}}}
    ),
    "late beyond its maximum": Case(
        {"stragglers": {"late": {"minimum": 0.95}}}, {"stragglers": {"late": {"minimum": 0.9}}}
    ),
    "more patience without slack than with it": Case(
        {"stragglers": {"patience": {"withSlack": 2}}}, {"stragglers": {"patience": {"withSlack": 3}}}
    ),
    "recovery while slow": Case(
        {"stragglers": {"recovery": {"ratio": 1.5}}}, {"stragglers": {"recovery": {"ratio": 1.4}}}
    ),
    "cool-down beyond its maximum": Case(
        {"stragglers": {"cooldown": {"seconds": 9000}}}, {"stragglers": {"cooldown": {"seconds": 7200}}}
    ),
    "cool-down beyond the period": Case(
        {"stragglers": {"budget": {"periodSeconds": 3600}}},
        {"stragglers": {"budget": {"periodSeconds": 7200}}},
    ),
    "budget of a rank beyond that of the job": Case(
        {"stragglers": {"budget": {"perJob": 2}}}, {"stragglers": {"budget": {"perJob": 3}}}
    ),
}


def problems(manifest: Object) -> list[str]:
    """Return the spec model's errors for a manifest."""
    try:
        parse_manifest(yaml.safe_dump(manifest))
    except ManifestError as error:
        return [problem.remedy for problem in error.problems]
    return []
