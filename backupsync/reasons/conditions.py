"""Reasons of the conditions that describe a running job, and the aggregator's transient states."""

from backupsync.reasons import groups

ACCEPTED = groups.ACCEPTED.declare(
    "Accepted",
    "The job is accepted. The message says where checkpoints are stored, and whether they outlive the "
    "aggregator's pod.",
    remedy="If the checkpoints are deleted with the pod and you need the result, run the job again with a "
    "[volume](../guide/operations.md#checkpoints-and-volumes).",
)
UPLOAD_PENDING = groups.ACCEPTED.declare(
    "UploadPending",
    "The job's project is too large for a ConfigMap, and has not yet arrived on its volume. Until then, only "
    "the pod `JOB-upload` runs.",
    remedy="Keep `backupsync submit` running. If it was killed, run it again with `--replace`. If the "
    "pod's PVC is not bound, the cluster needs a default StorageClass, or the job a `storageClassName` in "
    "`checkpoint.volumeClaimTemplate`.",
)
UPLOAD_FAILED = groups.ACCEPTED.declare(
    "UploadFailed",
    "The pod or the PVC for the job's project was rejected, or the pod ended before it had the whole "
    "project. It waits ten minutes for more data. The job does not start.",
    remedy="Correct the cause in the message, and run `backupsync submit` again with `--replace`.",
)
INVALID_SPEC = groups.ACCEPTED.declare(
    "InvalidSpec",
    "The API server accepted the manifest, but it cannot run: for example, it breaks a cross-field rule, "
    "passes an unknown optimizer argument, or uses `Ipc` between pods. The message lists every problem.",
    remedy="Correct the fields it names. In a job that was never accepted, every field can be edited. "
    "`backupsync validate job.yaml` finds the same problems before you submit.",
    also=[groups.EVENTS],
)
UNSUPPORTED_JOB = groups.ACCEPTED.declare(
    "UnsupportedJob",
    "An earlier version created this job, and this version cannot run its kind of program. The operator "
    "leaves the job alone: it starts, replaces and stops no pod, and does not update the rest of the status. "
    "Pods that exist keep training unattended. The job keeps its quota, also in a Kueue queue.",
    remedy="Fetch the job's files with `backupsync get-files`, and delete the job. Then submit the script "
    "again as the message says; see [Upgrade](../advanced/upgrade.md).",
)
TEMPLATE_REFUSED = groups.ACCEPTED.declare(
    "TemplateRefused",
    "The API server rejects a pod or the PVC created from your templates, because of an unknown field "
    "(`resources.limit`), an invalid value, or a rule of the cluster: limits that a quota requires, a pod "
    "larger than the whole quota, a LimitRange, Pod Security, an admission policy, or a missing class or "
    "service account. Before a job starts, one pod of each role is checked with a dry run, so nothing is "
    "running yet. The message names the field or the rule. The job starts by itself if the rule changes.",
    remedy="Correct the manifest and apply it again. If the job has never run, every field can be edited; "
    "otherwise, edit templates while `spec.runPolicy.suspend` is true. `backupsync validate job.yaml` finds "
    "misspelled fields before you submit.",
)
CLAIM_DIFFERS = groups.ACCEPTED.declare(
    "ClaimDiffers",
    "The PVC left by an earlier job of this name is smaller than the manifest requests, or has a different "
    "storage class, access mode or volume. The job does not start on it.",
    remedy="Choose one of the options in the message: match the existing PVC, expand it, or delete it along "
    "with the checkpoints of earlier jobs.",
)
SETTING_HAS_NO_EFFECT = groups.ACCEPTED.declare(
    "SettingHasNoEffect",
    "The job runs, but a setting cannot take effect. `stragglers.mode` cannot act without Prometheus, with "
    "too few workers, with windows that are much shorter than the interval between queries, or in a DDP job "
    "that cannot restart. An edit of `trace` applies only to the next aggregator. An event reports each.",
    remedy="Follow the message.",
    also=[groups.EVENTS],
)
CHECKPOINTS_DOOMED = groups.ACCEPTED.declare(
    "CheckpointsDoomed",
    "The job is running and stays accepted, but its PVC has been or is being deleted. Training fails as "
    "[NoCheckpoint](#nocheckpoint) when the aggregator's pod ends, and the job cannot be suspended.",
    remedy="Download the model now with the command in the message, then start a new job from it with "
    "`training.initFrom`. `checkpoint.resumeFrom` cannot continue this job once its PVC is gone.",
    also=[groups.EVENTS],
)
MANAGED_BY = groups.ACCEPTED.declare(
    "ManagedBy",
    "`spec.runPolicy.managedBy` names a controller other than `backupsync.dev/operator`. Only local runs "
    "report this; on a cluster, the operator does not write to such a job at all.",
    remedy="Unless this is intended, delete the job and create it without `managedBy`.",
)

TRAINING = groups.READY.declare(
    "Training", "The job is running iterations, or all workers of a DDP job have started."
)
EVALUATING = groups.READY.declare(
    "Evaluating", "Training has finished, and the job is waiting for the final evaluation."
)
SCRIPT_RUNNING = groups.READY.declare(
    "ScriptRunning",
    "Training is complete and the model is written. The job is waiting for the listed workers to finish the "
    "code after the script's loop.",
    remedy="Wait. `runPolicy.afterLoopSeconds` limits the wait for workers.",
    also=[groups.EVENTS],
)
JOINING = groups.READY.declare(
    "Joining",
    "The aggregator responds, but fewer than N workers have joined. A DDP job waits for all N + b. Once "
    "its pods run, the status is `Unknown` until the aggregator has seen the script start on each.",
    remedy="Wait, then check the workers: `kubectl get pods -l backupsync.dev/job=NAME`. A running worker "
    "that does not join logs the reason. A rejected worker appears in the aggregator's log with a code "
    "(`wrong-key`, `not-a-member`, `schema`).",
)
WORKER_SILENT = groups.READY.declare(
    "WorkerSilent",
    "A worker of a DDP job has not been heard for `wire.timeoutSeconds`, while others were. It is frozen, or "
    "its node is down or cut off. This is also a Warning event.",
    remedy="Check its node. With `spec.program.resumes`, all workers restart if it blocks training.",
)
RANKS_WAITING = groups.READY.declare(
    "RanksWaiting",
    "The ranks of a DDP job have waited for a minute, and far longer than an iteration, for a rank whose "
    "worker is alive. It may be evaluating or saving, so Ready stays True and the event is Normal, unless "
    "`runPolicy.hangTimeoutSeconds` is set.",
    remedy="Look at the line that the message names. The aggregator's log has the stacks.",
)
WAITING_FOR_SHARDS = groups.READY.declare(
    "WaitingForShards",
    "The shards in the message have not connected, so no worker can join. A shard that runs without "
    "connecting is replaced after `stragglers.surge.pendingSeconds`, which counts as a crash. Or they have "
    "fallen silent with the last copy of a part, and the job [waits for them](failures.md#outages).",
    remedy="Wait for a silent shard, and check its machine and the network. If a shard has never connected, "
    "`backupsync logs NAME --shard INDEX` says why.",
    also=[groups.EVENTS],
)
AGGREGATOR_NOT_READY = groups.READY.declare(
    "AggregatorNotReady",
    "The aggregator's pod does not respond yet: it is being scheduled, pulling its image, or importing "
    "torch. Or it has stopped responding, or the operator cannot reach port 8080 of pods.",
    remedy="Run `kubectl describe pod NAME-aggregator-EPOCH`. If the pod is Ready and this reason persists, "
    "a [NetworkPolicy](../advanced/security-model.md#on-the-network) or [Istio's strict "
    "mTLS](../advanced/install-options.md#istio) is blocking the operator.",
)
AGGREGATOR_UNREACHABLE = groups.READY.declare(
    "AggregatorUnreachable",
    "The condition is `Unknown`: the aggregator has stopped responding to the operator, but its kubelet "
    "last reported it as healthy. This is reported within `wire.timeoutSeconds`. If its node is down, the "
    "aggregator is replaced as on any [lost node](../advanced/node-maintenance.md#lost-nodes). "
    "Otherwise training most likely continues, and nothing is replaced.",
    remedy="Check NetworkPolicies and the network between the operator and port 8080 of the pod. The status "
    "catches up when the aggregator responds again. If the job ends in the meantime, the operator learns "
    "that from the termination message.",
)
BELOW_QUORUM = groups.READY.declare(
    "BelowQuorum",
    "Fewer than N workers are live in the middle of training. The job fails with this reason once too few "
    "have been live for `belowQuorum.deadlineSeconds`, or at once with `belowQuorum.policy: Fail`. A job "
    "also waits that long for the worker of its last data shard, if that data shard cannot move.",
    remedy="Find the missing workers in `status.ranks` and the events; the message names pods that could "
    "not start. Workers are replaced automatically unless they cannot be scheduled. With "
    "`belowQuorum.policy: Redistribute`, training would continue with fewer.",
    also=[groups.FAILED],
)
CRASH_LOOP = groups.READY.declare(
    "CrashLoop",
    "Fewer than N workers are live or have joined, because workers keep crashing. The message says which "
    "ones, and how many crashes are allowed before the job fails. The backoff grows with each restart.",
    remedy="`backupsync logs NAME --rank R` usually shows your program's traceback.",
)
REDISTRIBUTED = groups.READY.declare(
    "Redistributed",
    "Fewer than N workers are live, and they compute all N mini-batches of each update, as "
    "`belowQuorum.policy: Redistribute` allows. The job trains the same model, but more slowly. The message "
    "says how many workers are missing, and what that costs.",
    remedy="If the workers do not return, see [BelowQuorum](#belowquorum).",
)
SHRUNK = groups.READY.declare(
    "Shrunk",
    "Training continues with fewer than N workers, as `belowQuorum.policy: Shrink` allows. N is restored "
    "when the workers return.",
    remedy="If the workers do not return, see [BelowQuorum](#belowquorum).",
)
CHECKPOINT_FAILED = groups.READY.declare(
    "CheckpointFailed",
    "The latest checkpoint could not be written. Training continues, but a failure would lose more and more "
    "progress. An event reports the first of these errors, and the next checkpoint is attempted after "
    "the usual interval. The job fails with this reason if training is complete and the model cannot be "
    "written.",
    remedy="Fix the operating system's error in the message: a full volume, wrong permissions (`fsGroup`) "
    "or a read-only mount. A job that has failed cannot be resumed, but `backupsync get-model NAME` fetches "
    "the latest checkpoint that was written.",
    also=[groups.FAILED, groups.EVENTS],
)
FINISHED = groups.READY.declare(
    "Finished",
    "The job has ended. The condition `Succeeded` or `Failed` says how.",
    also=[
        groups.SUSPENDED,
        groups.SUCCEEDED,
        groups.FAILED,
        groups.CRASH_LOOPING,
        groups.STRAGGLERS_PRESENT,
        groups.METRICS_AVAILABLE,
    ],
)

QUEUED = groups.SUSPENDED.declare(
    "Queued",
    "The job has no pods, because the [queue](../advanced/queues.md) that its label names has no quota for "
    "it yet, or has evicted it. The message comes from Kueue. The job starts, or resumes from its "
    "checkpoint, when Kueue admits it. The event reports the wait for the first admission.",
    also=[groups.READY, groups.EVENTS],
)
SUSPENDED = groups.SUSPENDED.declare(
    "Suspended",
    "`spec.runPolicy.suspend` is true, and the job has no pods left. Its PVC is kept, its crash counts are "
    "reset, and straggler detection is off. The event says at which iteration the job was suspended.",
    remedy="Run `backupsync resume NAME`, or set `suspend` to false.",
    also=[
        groups.READY,
        groups.CRASH_LOOPING,
        groups.STRAGGLERS_PRESENT,
        groups.METRICS_AVAILABLE,
        groups.EVENTS,
    ],
)
SUSPENDING = groups.SUSPENDED.declare(
    "Suspending",
    "The job is being suspended, or its queue is evicting it. The aggregator completes the current "
    "iteration and writes a checkpoint. The operator waits for "
    "that checkpoint, then deletes the pods.",
    also=[groups.AGGREGATOR_STATES, groups.EVENTS],
)
ACTIVE = groups.SUSPENDED.declare("Active", "The job is not suspended.")
STOPPED = groups.SUSPENDED.declare(
    "Stopped", "The user stopped it with Ctrl-C (local runs only).", remedy="Run it again."
)
SUSPEND_REFUSED = groups.SUSPENDED.declare(
    "SuspendRefused",
    "Suspension was requested, but training continues, because stopping would lose progress. Either the "
    "checkpoint has failed, the checkpoints would be deleted with the pods, or the job is a DDP job without "
    "`program.resumes`, whose script would start over.",
    remedy="Remove the cause in the message, such as a [full "
    "volume](../advanced/checkpoints.md#the-size-of-the-volume); the job is then suspended within a minute. "
    "A job whose checkpoints are in an `emptyDir`, or whose script does not resume, can only be deleted, or "
    "stopped with Ctrl-C. `backupsync resume NAME` withdraws the request.",
    also=[groups.EVENTS],
)

NOT_LOOPING = groups.CRASH_LOOPING.declare(
    "NotLooping", "No replica has crashed twice without 10 minutes of training since."
)
WORKERS_CRASH = groups.CRASH_LOOPING.declare(
    "WorkersCrash",
    "The workers in the message keep crashing. The job fails when one exceeds `backoffLimit`.",
    remedy="`backupsync logs NAME --rank R -p` usually shows your program's traceback.",
)
SHARDS_CRASH = groups.CRASH_LOOPING.declare(
    "ShardsCrash",
    "The shards in the message keep crashing. Without mirrors, each crash during training costs the "
    "iterations since the latest checkpoint.",
    remedy="Read `backupsync logs NAME --shard I -p`; they usually need more memory.",
)
AGGREGATOR_CRASHES = groups.CRASH_LOOPING.declare(
    "AggregatorCrashes",
    "The aggregator keeps crashing.",
    remedy="Read `backupsync logs NAME --aggregator -p`; it usually needs more memory.",
)

SPLIT_KEPT = groups.WELL_SPLIT.declare(
    "SplitKept", "No other split of the same workers into N and b would be 5 % faster."
)
SPLIT_RECOMMENDED = groups.WELL_SPLIT.declare(
    "SplitRecommended",
    "The split in the message would be faster.",
    remedy="Run `backupsync scale NAME --workers N --backup-workers B`.",
    also=[groups.EVENTS],
)
SPLIT_CHANGED = groups.WELL_SPLIT.declare(
    "SplitChanged", "The job has changed N by one towards a faster split.", also=[groups.EVENTS]
)
SPLIT_UNKNOWN = groups.WELL_SPLIT.declare(
    "SplitUnknown",
    "The job was just scaled, or a worker was missing throughout the window or has not finished a "
    "mini-batch yet.",
    remedy="If this persists, see the condition [Ready](#condition-ready).",
)

REDUNDANT = groups.SHARDS_REDUNDANT.declare(
    "Redundant",
    "Every part has two up-to-date copies on different nodes.",
)
SINGLE_COPY = groups.SHARDS_REDUNDANT.declare(
    "SingleCopy",
    "The parts in the message have no mirror, because a shard is lost, does not respond or is still being "
    "filled. Training continues, and drains of the other shards wait. If the last copy is lost too, the job "
    "resumes from its latest checkpoint.",
    remedy="If this persists, see whether the condition [Ready](#condition-ready) names a pending pod. "
    "Otherwise read the aggregator's log, and check that shards can reach each other on port 5557.",
)
COPIES_ON_ONE_NODE = groups.SHARDS_REDUNDANT.declare(
    "CopiesOnOneNode",
    "Both copies of the parts in the message are on one node, as in every local run. They survive a lost "
    "process, but not a lost node.",
    remedy="Make room on another node, then delete the pod of one of the shards that share a node. If all "
    "workers share that node, the shards stay with them unless `spec.shard.template` places them.",
    also=[groups.EVENTS],
)

OPERATOR_LOCKED_OUT = groups.KEY_MISMATCH.declare(
    "OperatorLockedOut",
    "The aggregator refuses the operator. Training continues, but workers are not replaced, moved or added. "
    "The job is not restarted, because it is not known to resume; the message says why.",
    remedy="Restore the operator's key Secret and restart the operator. Or suspend and resume the job, if "
    "you accept what that may lose. A job that cannot be suspended must be created again.",
)
RESTARTING_WITH_NEW_KEY = groups.KEY_MISMATCH.declare(
    "RestartingWithNewKey",
    "The job's pods are being stopped, starting with those that save a checkpoint. New pods with a new "
    "Secret then resume from it. This does not count against `backoffLimit`.",
)
KEY_RESTORED = groups.EVENTS.declare(
    "KeyRestored", "The operator has the key of a job that was [locked out](#operatorlockedout) again."
)

AGGREGATOR_SLOW = groups.SLOW_AGGREGATOR.declare(
    "AggregatorSlow",
    "The aggregator has become slower than it was, and delays every iteration. The message gives the delay "
    "and its cause, and says whether the aggregator moves.",
    remedy="If it is throttled, raise its CPU limit. Otherwise check its node, or let `stragglers.mode: "
    "Enforce` move it.",
    also=[groups.STRAGGLER_EVENTS],
)
AGGREGATOR_STILL_SLOW = groups.SLOW_AGGREGATOR.declare(
    "AggregatorStillSlow",
    "A slow aggregator has moved, and is not much faster on its new node. It stays there, and its old node "
    "is no longer suspected.",
    remedy="Request more CPUs for the aggregator, or use [shards](../advanced/shards.md) "
    "with `aggregation.shards: Auto`.",
    also=[groups.STRAGGLER_EVENTS],
)
AGGREGATOR_RECOVERED = groups.SLOW_AGGREGATOR.declare(
    "AggregatorRecovered",
    "The aggregator is no longer slow, or has been replaced. After a move, the message gives the iteration "
    "times on both nodes.",
    also=[groups.STRAGGLER_EVENTS],
)
AGGREGATOR_MOVING = groups.STRAGGLER_EVENTS.declare(
    "AggregatorMoving",
    "A [slow aggregator](#aggregatorslow) has cost the job twice what a move costs. It moves once a "
    "placeholder pod runs on another node.",
)

NONE_SLOW = groups.SLOW_SHARDS.declare("NoneSlow", "No shard persistently delays iterations.")
SHARD_SLOW = groups.SLOW_SHARDS.declare(
    "ShardSlow",
    "Every iteration waits for the shards in the message, because each worker needs all shards. With "
    "mirrors, another shard serves a slow shard's part if that is faster. Otherwise the event gives the "
    "delay. A shard is slow if it is behind the median shard by at least a fifth of the iteration time and "
    "at least 20 ms, in three consecutive windows of at least ten iterations and three seconds, unless its "
    "larger part of the model explains the delay. It stops being slow after three windows below half of "
    "that delay, or when it moves.",
    remedy="Check the CPU and the link of their nodes. With `stragglers.mode: Enforce` they move to other "
    "nodes, one at a time and within `stragglers.cooldown` and `stragglers.budget`.",
    also=[groups.STRAGGLER_EVENTS],
)

WAITING_FOR_WORKERS = groups.AGGREGATOR_STATES.declare(
    "WaitingForWorkers",
    "Fewer than N workers are live, and `belowQuorum.deadlineSeconds` is counting down. On a cluster, "
    "`pendingDeadlineSeconds` applies instead while their pods cannot start. When the deadline passes, the "
    "job fails as [BelowQuorum](#belowquorum).",
    remedy="See [Joining](#joining).",
)
SHARD_LOST = groups.AGGREGATOR_STATES.declare(
    "ShardLost",
    "A shard is gone, and no other shard can take over its part. The backend replaces the shard and the "
    "aggregator, and the job resumes from its latest checkpoint.",
    remedy="See [ShardReplaced](#shardreplaced).",
)
PAUSED_FOR_EVALUATION = groups.AGGREGATOR_STATES.declare(
    "PausedForEvaluation",
    "There is no spare worker (live = N, or b = 0), so all workers wait for the evaluation.",
    remedy="To avoid the pause, add a backup worker.",
)
REPLAYING = groups.AGGREGATOR_STATES.declare(
    "Replaying", "The aggregator is replaying a trace (local runs only)."
)
TERMINATED = groups.AGGREGATOR_STATES.declare(
    "Terminated",
    "The aggregator was terminated because its pod was deleted or its node was drained, but the job "
    "continues. It has written a checkpoint, and the workers wait for the next aggregator.",
)
