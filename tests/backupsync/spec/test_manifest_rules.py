"""Every validation rule of the manifest, and its message."""

import json

import pytest
from documents import job_document
from message_facts import mentions

from backupsync.spec import ManifestError, parse_manifest

A, T, P, S = "spec.aggregation", "spec.training", "spec.program", "spec.stragglers"
INVALID_VALUES = [
    ("apiVersion", "v1", "'backupsync.dev/v1alpha1'"),
    ("kind", "Job", "'BackupSyncJob'"),
    ("metadata.name", "Digits", "lower-case"),
    ("metadata.name", "-a", "format"),
    ("metadata.labels.a", 1, "string"),
    (f"{P}.entrypoint", "digits", "module:Class"),
    (f"{A}.mode", "sync", "'BackupSync', 'Sync' or 'Async'"),
    (f"{A}.workers", 0, "equal to 1"),
    (f"{A}.workers", 1001, "equal to 1000"),
    (f"{A}.backupWorkers", -1, "equal to 0"),
    (f"{A}.belowQuorum.policy", "Stop", "'Wait', 'Shrink'"),
    (f"{A}.droppedBatches", "Keep", "'Discard' or 'Requeue'"),
    (f"{A}.nonFiniteLimit", 0, "equal to 1"),
    (f"{A}.wire.chunkBytes", 5000, "multiple of 64"),
    (f"{A}.wire.chunkBytes", 64, "equal to 4096"),
    (f"{A}.wire.dtype", "float16", "'float64', 'float32' or 'bfloat16'"),
    (f"{A}.wire.port", 65536, "equal to 65535"),
    (f"{T}.batchSize", 0, "equal to 1"),
    (f"{T}.seed", -1, "equal to 0"),
    (f"{T}.optimizer.lr", 0, "greater than 0"),
    (f"{T}.scaling", "linear", "'None', 'Linear', 'Sqrt' or 'Adaptive'"),
    (f"{T}.clipNorm", 0, "greater than 0"),
    (f"{T}.emaDecay", 1, "less than 1"),
    (f"{T}.device", "gpu", "auto, cpu, cuda or cuda:INDEX"),
    (f"{T}.autocast", "fp16", "'None', 'bfloat16' or 'float16'"),
    ("spec.checkpoint.keep", 0, "equal to 1"),
    ("spec.checkpoint.keepEverySeconds", 0, "greater than 0"),
    ("spec.checkpoint.path", "", "1 character"),
    (f"{S}.mode", "Auto", "'Observe', 'DryRun' or 'Enforce'"),
    (f"{S}.minimumPeers", 1, "equal to 2"),
    (f"{S}.window.seconds", 0, "greater than 0"),
    (f"{S}.slow.ratio", 1, "greater than 1"),
    (f"{S}.slow.deviations", -1, "equal to 0"),
    (f"{S}.late.maximum", 1, "less than 1"),
    (f"{S}.recovery.ratio", 1, "greater than 1"),
    (f"{S}.warmUpWindows", 0, "equal to 1"),
    (f"{S}.cooldown.factor", 0.5, "equal to 1"),
    (f"{S}.budget.perRank", 0, "equal to 1"),
    (f"{S}.breaker.share", 0.5, "less than 0.5"),
    (f"{S}.breaker.slowdown", 1, "greater than 1"),
    (f"{S}.staleSeconds", 0, "greater than 0"),
    ("spec.runPolicy.backoffLimit", -1, "equal to 0"),
    ("spec.runPolicy.cleanPodPolicy", "Some", "'None', 'Running'"),
    ("spec.runPolicy.nodeLostGraceSeconds", 0, "greater than 0"),
    ("spec.runPolicy.pendingDeadlineSeconds", 0, "greater than 0"),
    ("spec.security.encryption", "Tls", "'None' or 'Curve'"),
    ("spec.worker.template", "pod", "mapping"),
]
RULES = [
    ({"metadata.name": "a" * 46}, ["metadata.name", "45 characters"]),
    ({f"{P}.script": "train.py"}, [P, "exactly one", "entrypoint", "script"]),
    ({P: {}}, [P, "exactly one", "entrypoint", "script"]),
    ({f"{P}.args": [1]}, [f"{P}.args", "mapping"]),
    ({f"{A}.mode": "Sync"}, [A, "mode Sync", "backupWorkers to 0", "2", "BackupSync"]),
    ({f"{A}.mode": "Async"}, [A, "mode Async", "backupWorkers to 0"]),
    ({f"{A}.skipPolicy": "Throughput"}, ["skipPolicy", "set program.ddp", "Throughput"]),
    ({f"{A}.localState": "Reset"}, [A, "localState", "localSteps above 1"]),
    ({f"{A}.outerOptimizer.lr": 1}, [A, "outerOptimizer", "localSteps"]),
    ({f"{A}.maxStaleness": 3}, [A, "maxStaleness", "Async", "BackupSync"]),
    ({f"{A}.belowQuorum": {"policy": "Shrink", "minimum": 5}}, [A, "belowQuorum.minimum (5)", "workers (4)"]),
    ({f"{A}.workers": 900, f"{A}.backupWorkers": 200}, [A, "900", "backupWorkers 200", "1100", "1000"]),
    ({f"{A}.wire.timeoutSeconds": 1.5}, [f"{A}.wire", "timeoutSeconds 1.5", "twice", "heartbeatSeconds 1"]),
    ({f"{A}.wire.stallSeconds": 5}, [f"{A}.wire", "stallSeconds 5", "timeoutSeconds 10"]),
    ({f"{T}.epochs": 3}, [T, "exactly one", "iterations: 400", "epochs: 3"]),
    ({f"{T}.accumulate": 5}, [T, "accumulate 5", "divide", "batchSize 32"]),
    ({f"{T}.optimizer": {"name": "SGD"}}, [f"{T}.optimizer.lr", "required", "Learning rate"]),
    ({f"{T}.optimizer.groups": [{"match": []}]}, [f"{T}.optimizer.groups[0].match", "1 item"]),
    ({f"{T}.schedule": {"T_max": 5}}, [f"{T}.schedule.name", "required"]),
    ({f"{T}.warmup": {"examples": 5, "startFactor": 1}}, ["warmup.startFactor = 1", "less than 1"]),
    ({"spec.checkpoint.path": "s3://bucket/../a"}, ["checkpoint.path s3://bucket/../a", "URL"]),
    ({"spec.checkpoint.from.path": "file://a"}, ["checkpoint.from.path file://a", "object store"]),
    (
        {f"{S}.mode": "Enforce", f"{S}.rule": "Threshold", f"{S}.minimumPeers": 6},
        ["Enforce", "stragglers.rule", "minimumPeers (6)", "7", "6", "BreakEven", "Observe"],
    ),
    (
        {f"{S}.mode": "DryRun", f"{S}.slow.ratio": 2, f"{S}.minimumPeers": 6},
        ["stragglers.mode DryRun", "Threshold", "stragglers.slow", "minimumPeers (6)"],
    ),
    ({f"{S}.window.iterations": 19}, [f"{S}.window", "samples (5)", "iterations (19)", "20"]),
    ({f"{S}.late.minimum": 0.95}, [f"{S}.late", "minimum 0.95", "maximum 0.9"]),
    ({f"{S}.patience.withSlack": 2}, [f"{S}.patience", "withoutSlack (3)", "withSlack (2)"]),
    ({f"{S}.recovery.ratio": 1.5}, [S, "recovery.ratio (1.5)", "below", "slow.ratio (1.5)"]),
    ({f"{S}.cooldown.seconds": 9000}, [f"{S}.cooldown", "seconds 9000", "maximumSeconds 7200"]),
    ({f"{S}.budget.periodSeconds": 3600}, [S, "cooldown.maximumSeconds (7200)", "periodSeconds (3600)"]),
    ({f"{S}.budget.perJob": 2}, [f"{S}.budget", "perRank (3)", "perJob (2)"]),
    ({"spec.worker.template.containers": []}, ["spec.worker.template", "metadata and spec", "containers"]),
    ({"spec.aggregator.template.spec": []}, ["spec.aggregator.template", "spec", "mapping"]),
    ({"spec.checkpoint.volumeClaimTemplate.storage": "1Gi"}, ["claim", "metadata and spec", "storage"]),
]


@pytest.mark.parametrize(("field", "value", "allowed"), INVALID_VALUES)
def test_an_invalid_value_is_named_with_its_field_and_what_is_allowed(field, value, allowed, problems):
    (problem,) = problems({field: value})
    assert mentions(problem, f"{field} = {value!r}", allowed)


@pytest.mark.parametrize(("changes", "facts"), RULES, ids=[next(iter(changes)) for changes, _ in RULES])
def test_a_broken_rule_names_field_value_and_remedy(changes, facts, problems):
    (problem,) = problems(changes)
    assert mentions(problem, *facts)


def test_the_base_manifest_is_valid(valid):
    job = parse_manifest(valid)
    assert job.spec.aggregation.total == 6
    assert job.spec.reference_workers == 4


@pytest.mark.parametrize(
    "path",
    [
        "apiVersion", "kind", "metadata", "metadata.name", "spec", "spec.program", "spec.aggregation",
        "spec.aggregation.workers", "spec.training", "spec.training.batchSize",
    ],
)  # fmt: skip
def test_a_missing_field_is_named_with_its_description(path, problems, absent):
    (found,) = problems({path: absent})
    assert found.startswith(f"{path}: is required: ")


def test_a_path_from_a_message_that_is_pasted_as_a_key_gets_told_to_nest():
    document = job_document({}, {"aggregation.shards": "Auto"})
    with pytest.raises(ManifestError, match="write shards under aggregation"):
        parse_manifest(json.dumps(document))


def test_a_run_without_an_end_is_refused(problems, absent):
    (line,) = problems({"spec.training.iterations": absent})
    assert mentions(line, "spec.training", "iterations, examples, epochs", "none")


@pytest.mark.parametrize(
    ("path", "value", "hint"),
    [
        ("spec.aggregation.backupworkers", 2, "did you mean backupWorkers?"),
        ("spec.aggregation.backup_worker", 2, "did you mean backupWorkers?"),
        ("spec.aggregation.backup_workers", 2, "did you mean backupWorkers?"),
        ("spec.training.batchsize", 2, "did you mean batchSize?"),
        ("spec.training.learningRate", 2, "valid choices: iterations, examples, epochs, stopWhen"),
        ("spec.aggregation.wire.dtypes", 2, "did you mean dtype?"),
        ("spec.training.localSteps", 2, "did you mean spec.aggregation.localSteps?"),
        ("spec.aggregation.compression", "Int8", "did you mean spec.aggregation.wire.compression?"),
        ("spec.checkpoint.everyMinutes", 5, "did you mean everySeconds? Multiply the value by 60"),
        ("spec.checkpoint.everySteps", 5, "did you mean everyIterations?"),
        ("spec.training.warmup", {"examples": 1, "iterations": 100}, "did you mean examples?"),
        ("spec.agregation", {}, "did you mean aggregation?"),
        ("metadata.owner", "x", "valid choices: name, namespace, labels, annotations"),
        ("state", {}, "valid choices: apiVersion, kind, metadata, spec"),
    ],
)
def test_an_unknown_field_is_refused_with_a_suggestion(path, value, hint, problems):
    (found,) = problems({path: value})
    assert found.startswith(path)
    assert "is not a field; " + hint in found


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("spec.aggregation.workers", True),
        ("spec.aggregation.workers", "4"),
        ("spec.aggregation.workers", 4.5),
        ("spec.aggregation.workers", None),
        ("spec.aggregation.workers", [4]),
        ("spec.runPolicy.suspend", "yes"),
        ("spec.runPolicy.suspend", 1),
        ("spec.training.clipNorm", "1"),
        ("spec.training.clipNorm", True),
        ("spec.checkpoint.path", 5),
        ("spec.program.entrypoint", 5),
        ("spec.aggregation", 5),
        ("metadata", []),
    ],
    ids=str,
)
def test_a_value_of_another_kind_is_never_converted(path, value, problems):
    (found,) = problems({path: value})
    assert found.startswith(path)


def test_an_integer_is_accepted_for_a_float_field(valid):
    assert parse_manifest(valid.replace("lr: 0.1", "lr: 1")).spec.training.optimizer.lr == 1.0


def test_keywords_of_optimizer_groups_and_schedule_pass_through(valid):
    text = valid.replace(
        "lr: 0.1",
        "lr: 1e-3\n      weight_decay: 1e-2\n      betas: [0.9, 0.95]\n"
        "      groups: [{match: ['*.bias'], weight_decay: 0}]",
    )
    optimizer = parse_manifest(text).spec.training.optimizer
    assert optimizer.lr == 0.001
    assert optimizer.keywords == {"weight_decay": 0.01, "betas": [0.9, 0.95]}
    assert optimizer.groups[0].overrides == {"weight_decay": 0}


@pytest.mark.parametrize("field", ["adaptiveWait", "overlapForward"])
@pytest.mark.parametrize("kind", ["ddp", "Async", "localSteps"])
def test_the_fields_for_mean_gradients_are_refused_in_other_jobs(field, kind, problems, absent):
    script = {"spec.program": {"script": "train.py", kind: True}, "spec.training": absent}
    others = {"Async": {f"{A}.mode": "Async", f"{A}.backupWorkers": 0}, "localSteps": {f"{A}.localSteps": 2}}
    (problem,) = problems(others.get(kind, script) | {f"{A}.{field}": True})
    assert mentions(problem, f"aggregation.{field}", kind, f"remove {field}")


@pytest.mark.parametrize(
    ("changes", "facts"),
    [
        ({"spec.training.batchSize": 2}, ["batchSize (2)", "minBatchSize (4)"]),
        ({"spec.training.batchSize": 40_000}, ["32768", "remove minBatchSize"]),
        ({"spec.training.accumulate": 4, "spec.worker": {"processes": 2}}, ["multiple", "(8)"]),
        ({f"{A}.localSteps": 2}, ["localSteps", "remove minBatchSize"]),
        ({f"{A}.mode": "Async", f"{A}.backupWorkers": 0}, ["Async", "remove minBatchSize"]),
        (
            {"spec.program": {"script": "train.py", "ddp": True}, "spec.training": {"minBatchSize": 4}},
            ["minBatchSize", "program.ddp", "backupsync.ddp.balance"],
        ),
    ],
)
def test_a_minimum_batch_size_is_refused_where_it_cannot_work(changes, facts, problems):
    (problem,) = problems({"spec.training.minBatchSize": 4} | changes)
    assert mentions(problem, *facts)
