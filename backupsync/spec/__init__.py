"""The `BackupSyncJob` manifest: its pydantic models, and functions that read and validate it."""

from backupsync.spec.aggregation import AggregationSpec as AggregationSpec
from backupsync.spec.aggregation import BelowQuorum as BelowQuorum
from backupsync.spec.aggregation import Choose as Choose
from backupsync.spec.aggregation import Mode as Mode
from backupsync.spec.aggregation import QuorumSpec as QuorumSpec
from backupsync.spec.aggregation import SkipPolicy as SkipPolicy
from backupsync.spec.aggregation import Transport as Transport
from backupsync.spec.aggregation import WireDtype as WireDtype
from backupsync.spec.aggregation import WireSpec as WireSpec
from backupsync.spec.job import BackupSyncJob as BackupSyncJob
from backupsync.spec.job import JobSpec as JobSpec
from backupsync.spec.job import RunPolicy as RunPolicy
from backupsync.spec.manifest import ManifestError as ManifestError
from backupsync.spec.manifest import load_manifest as load_manifest
from backupsync.spec.manifest import parse_manifest as parse_manifest
from backupsync.spec.manifest import parse_manifest_file as parse_manifest_file
from backupsync.spec.program import ProgramSpec as ProgramSpec
from backupsync.spec.stored import stored_job as stored_job
from backupsync.spec.stragglers import StragglerMode as StragglerMode
from backupsync.spec.stragglers import StragglerRule as StragglerRule
from backupsync.spec.stragglers import StragglerSpec as StragglerSpec
from backupsync.spec.training import OptimizerSpec as OptimizerSpec
from backupsync.spec.training import Scaling as Scaling
from backupsync.spec.training import ScheduleSpec as ScheduleSpec
from backupsync.spec.training import TrainingSpec as TrainingSpec
from backupsync.spec.validation import Problem as Problem
