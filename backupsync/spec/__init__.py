"""The `BackupSyncJob` manifest: its pydantic models, and functions that read and validate it."""

from backupsync.spec.aggregation import (
    AggregationSpec,
    BelowQuorum,
    Choose,
    DroppedBatches,
    Mode,
    QuorumSpec,
    SkipPolicy,
    Transport,
    WireDtype,
    WireSpec,
)
from backupsync.spec.job import BackupSyncJob, JobSpec, Metadata, RunPolicy
from backupsync.spec.manifest import (
    ManifestError,
    ManifestFile,
    Problem,
    load_manifest,
    parse_manifest,
    parse_manifest_file,
)
from backupsync.spec.program import ProgramSpec
from backupsync.spec.storage import CheckpointSpec
from backupsync.spec.stored import stored_job
from backupsync.spec.stragglers import StragglerMode, StragglerRule, StragglerSpec
from backupsync.spec.training import OptimizerSpec, Scaling, ScheduleSpec, TrainingSpec, WarmupSpec

__all__ = [
    "AggregationSpec",
    "BackupSyncJob",
    "BelowQuorum",
    "CheckpointSpec",
    "Choose",
    "DroppedBatches",
    "JobSpec",
    "ManifestError",
    "ManifestFile",
    "Metadata",
    "Mode",
    "OptimizerSpec",
    "Problem",
    "ProgramSpec",
    "QuorumSpec",
    "RunPolicy",
    "Scaling",
    "ScheduleSpec",
    "SkipPolicy",
    "StragglerMode",
    "StragglerRule",
    "StragglerSpec",
    "TrainingSpec",
    "Transport",
    "WarmupSpec",
    "WireDtype",
    "WireSpec",
    "load_manifest",
    "parse_manifest",
    "parse_manifest_file",
    "stored_job",
]
