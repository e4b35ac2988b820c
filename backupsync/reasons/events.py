"""Reasons of the events in a job's life."""

from backupsync.reasons import groups

QUEUE_UNCHANGED = groups.EVENTS.declare(
    "QueueUnchanged",
    "The queue label of a running job was changed or removed. The job stays in the "
    "[queue](../advanced/queues.md) that admitted it.",
    remedy="Suspend and resume the job to apply the change.",
)
TOPOLOGY_NOT_SUPPORTED = groups.EVENTS.declare(
    "TopologyNotSupported",
    "A flavor of the job's queue uses Kueue's [topology-aware scheduling](../advanced/queues.md#topology), "
    "which BackupSync does not support.",
    remedy="Use a queue whose ResourceFlavors have no `topologyName`.",
)
RUNNING = groups.EVENTS.declare("Running", "The first N workers have joined, and training has started.")
SCALED = groups.EVENTS.declare("Scaled", "N or b was changed; no other worker was restarted.")
RESUMED = groups.EVENTS.declare(
    "Resumed",
    "The job resumes from its latest checkpoint with a new aggregator attempt. It starts over, as the "
    "message says, if it was suspended before any iteration was seen and its checkpoints were stored in the "
    "pod. `backupsync.run` reports this as a warning when it resumes an interrupted job without being asked "
    "to.",
)
WORKER_REPLACED = groups.EVENTS.declare(
    "WorkerReplaced",
    "A worker exited and its next attempt will start; the message gives the cause and the backoff. The "
    "event is a `Warning` for a crash, and `Normal` for a disruption. For a signal, the message has its "
    "name and the stack at that moment; for a hung program, the function, file and line where it was stuck.",
    remedy="After a crash, read its log: `backupsync logs NAME --rank R -p`.",
)
NODE_SUSPECTED = groups.EVENTS.declare(
    "NodeSuspected",
    "Workers have crashed repeatedly on one node and on no other, and the same rank has since trained "
    "elsewhere. New pods of all jobs prefer other nodes.",
    remedy="Check the node's GPUs and kernel log, and [clear the "
    "node](../advanced/node-maintenance.md#suspected-nodes) once it is repaired.",
)
WORKER_CANNOT_START = groups.EVENTS.declare(
    "WorkerCannotStart",
    "A new worker was turned away because its files differ from the job's, or it failed before its first "
    "gradient although earlier workers could train. Usually the program "
    "[was edited](failures.md#an-edited-program), unless the worker was killed. The worker is tried again "
    "after a backoff. That counts against `backoffLimit` only if it has failed while fewer than N others "
    "train. `status` and `explain` show the warning until the rank trains again.",
    remedy="Restore or correct the program. The worker then joins at its next attempt, within five minutes. "
    "To train with edited code, suspend the job and resume it.",
)
MEMORY_TOO_LOW = groups.EVENTS.declare(
    "MemoryTooLow",
    "The aggregator or a shard requests less memory than it needs for this model, so it may be killed at its "
    "limit, or evicted from a full node. The peak comes when a pod is replaced, so the job may train well "
    "until then.",
    remedy="Suspend the job, add the message's lines to its `spec`, and resume it; see "
    "[Memory](../advanced/shards.md#memory).",
)
GPUS_IDLE = groups.EVENTS.declare(
    "GpusIdle",
    "Each worker has several GPUs but one process, and `spec.worker.processes` is not set. Or it has "
    "a ResourceClaim, whose GPUs BackupSync cannot count, and the field is not a number.",
    remedy="Set it to [`Auto`](../advanced/gpus.md#how-many-processes), or to 1 if the program uses the "
    "other GPUs itself. The message names the fields that must change with it, such as `training.batchSize`. "
    "With [a ResourceClaim](../advanced/gpus.md#gpus-from-a-resourceclaim), set it to the number of GPUs.",
)
SPREAD_ADDS_NODES = groups.EVENTS.declare(
    "SpreadAddsNodes",
    "GPU workers run on Karpenter's nodes, and have the default spread over nodes. Karpenter treats it as a "
    "requirement, so it can start a machine for each worker, however many GPUs that machine has.",
    remedy="If a machine has room for several workers, [turn the spread "
    "off](../advanced/spot-machines.md#with-karpenter). If one machine per worker is intended, put that "
    "constraint into the workers' template, which also ends the warning.",
)
GPU_WORKERS_SHARE_NODE = groups.EVENTS.declare(
    "GpuWorkersShareNode",
    "Several GPU workers of a DDP job run on one node. NCCL connects separate pods through the network "
    "instead of NVLink or shared memory, which can cost more time than a straggler.",
    remedy="Run [one worker per machine](ddp.md#gpus-on-a-cluster), with all of its GPUs.",
)
CAPABILITY_INEFFECTIVE = groups.EVENTS.declare(
    "CapabilityIneffective",
    "A template adds `IPC_LOCK` or sets `privileged`, but does not run as root. Kubernetes gives other users "
    "no capabilities, so the node's limit on locked memory still applies, which is usually too low for RDMA.",
    remedy="Set `runAsUser: 0`, or [raise the nodes' limit](../advanced/gpus.md#without-root) and remove the "
    "setting.",
)
WORKER_HUNG = groups.EVENTS.declare(
    "WorkerHung",
    "A worker was terminated because it had stopped responding or had not joined, and its log was deleted "
    "with its pod. The message has the end of that log, usually the stack of every thread.",
    remedy="See where it was stuck: a lock, an unreachable server, a regular expression.",
)
WORKER_GAVE_WAY = groups.EVENTS.declare(
    "WorkerGaveWay",
    "A ResourceQuota rejected the pod of the aggregator or of a shard, or a shard fitted on no node, so a "
    "worker was stopped to make room. N workers stay, or `belowQuorum.minimum` if a job that may shrink "
    "needs the room for a shard. No crash is counted.",
    remedy="Raise the quota, or add a node for the shard; the worker then returns.",
)
CONTAINER_MISNAMED = groups.EVENTS.declare(
    "ContainerMisnamed",
    "A template has containers, but none named `worker` (or `aggregator`), or one with a name like "
    "`pytorch` beside an unconfigured `worker`. They run as sidecars, and training does not get their "
    "image, environment or limits. `validate`, `submit` and `status` also show this.",
    remedy="Rename the container. If it is a sidecar, add a container `worker` (or `aggregator`) with its "
    "`resources`.",
)
NO_CLUSTER_DNS = groups.EVENTS.declare(
    "NoClusterDns",
    "The worker template has `dnsPolicy: Default`, with which workers usually cannot resolve the "
    "aggregator's Service.",
    remedy="Remove the field.",
)
VOLUME_PERMISSIONS = groups.EVENTS.declare(
    "VolumePermissions",
    "A pod goes without `fsGroup`, so that one of your volumes keeps its permissions, and may therefore be "
    "unable to write to the job's own claim. `validate` and `submit` also show this.",
    remedy="Mount your volume read-only, or "
    "[keep the checkpoints on it](../advanced/shared-data.md#if-a-pod-also-needs-a-new-volume).",
)
NO_NETWORK_POLICY = groups.EVENTS.declare(
    "NoNetworkPolicy",
    "A DDP job runs without [its NetworkPolicy](../advanced/security-model.md#networkpolicies), because its "
    "workers use `hostNetwork` or have an Istio sidecar, or the operator may not create one. Other pods can "
    "then reach torch's store and process group, which have no authentication.",
    remedy="Protect the workers with a firewall or the mesh's own policy, or give the operator "
    "[its permissions](../advanced/security-model.md#what-the-operator-may-do).",
)
SIDECAR_NOT_RUNNING = groups.EVENTS.declare(
    "SidecarNotRunning",
    "A sidecar cannot start or has failed. The worker or aggregator beside it keeps running, and the "
    "message of `Ready` names the sidecar.",
    remedy="The message has the kubelet's reason; `kubectl logs POD -c CONTAINER` has the log.",
)
INIT_CONTAINER_STOPPED = groups.EVENTS.declare(
    "InitContainerStopped",
    "The job failed while it waited for an init container, and the pod was deleted. The message has the end "
    "of that container's log.",
    remedy="Fix what the init container waits for, or raise `pendingDeadlineSeconds`.",
)
WORKER_RESTARTED = groups.EVENTS.declare("WorkerRestarted", "A worker was restarted in place, as requested.")
WORKER_CRASHED = groups.EVENTS.declare(
    "WorkerCrashed",
    "A worker restarted in place without a request. This counts as a crash.",
    remedy="Read its log.",
)
RESTORED = groups.EVENTS.declare(
    "Restored",
    "The job has the status of a job with another uid, as after a [restore from a "
    "backup](../advanced/start-and-resume.md#restore-from-a-backup).",
)
NODE_LEAVING = groups.EVENTS.declare(
    "NodeLeaving",
    "A node has a [termination notice](../advanced/node-maintenance.md#node-termination-notices): the taint "
    "in the message. Its workers get replacements, in a DDP job only with `program.savesOnSigterm`. An "
    "aggregator moves if another node has room and can reach its checkpoints. The event is a `Warning` if "
    "the job's progress would be lost with the node.",
    remedy="After a `Warning`, run `backupsync get-model NAME` or `get-files` while the node still exists.",
)
MOVE_CANCELLED = groups.EVENTS.declare(
    "MoveCancelled",
    "A worker or the aggregator stays on a [node that is about to be removed](#nodeleaving): the notice was "
    "withdrawn, or its replacement or placeholder found no better node, took too long, or had to free "
    "capacity for a pod that training needs, or the aggregator could not write a checkpoint. While the "
    "notice remains, the operator tries again. The move of a [slow aggregator](#aggregatorslow) is "
    "cancelled and retried in the same way. A [DDP worker that keeps "
    "failing](ddp.md#a-worker-that-keeps-failing) stays if there is no room or quota for its new pod.",
    remedy="After a `Warning`, free capacity on other nodes, or raise `stragglers.surge.pendingSeconds`.",
)
AGGREGATOR_MOVED = groups.EVENTS.declare(
    "AggregatorMoved",
    "The aggregator has saved the job's state and left a [node that is about to be removed](#nodeleaving), "
    "or on which it was [slow](#aggregatorslow). Its next attempt continues on another node, and no "
    "iteration is lost.",
)
CANDIDATE_PROMOTED = groups.EVENTS.declare(
    "CandidatePromoted",
    "A replacement worker has delivered its first complete gradient and taken over the rank.",
)
CANDIDATE_FAILED = groups.EVENTS.declare(
    "CandidateFailed",
    "A replacement worker exited before it had delivered a gradient, so the old worker stays.",
    remedy="Read the replacement's log.",
)
AGGREGATOR_REPLACED = groups.EVENTS.declare(
    "AggregatorReplaced",
    "The aggregator exited or lost the last copy of a shard's part, and the next aggregator attempt resumes "
    "from the latest checkpoint, or from the beginning if no iteration had completed.",
    remedy="Read its log: `backupsync logs NAME --aggregator -p`.",
)
WORKERS_RESTARTED = groups.EVENTS.declare(
    "WorkersRestarted",
    "All workers of a [DDP job](../guide/ddp.md#on-a-cluster) restart, because one failed, hung, was lost "
    "or is a straggler. The message gives the cause and its node, and says [which pods "
    "stay](ddp.md#which-pods-stay).",
    remedy="Check in the log that the script has resumed from its checkpoint.",
)
PODS_REPLACED = groups.EVENTS.declare(
    "PodsReplaced",
    "During a restart of a DDP job, [a worker gets a new pod](ddp.md#which-pods-stay) although it was going "
    "to keep its own. The event is a `Warning` if all pods are replaced because they could not be told to "
    "start their ranks, or if [a worker that keeps failing](ddp.md#a-worker-that-keeps-failing) gives up its "
    "pod before it has a new one. This does not count against `backoffLimit`.",
    remedy="If all pods are replaced, check that the workers and the operator can reach the aggregator.",
)
PARAMETER_GROUPS = groups.EVENTS.declare(
    "ParameterGroups",
    "An aggregator has begun to train. For each of the optimizer's first six parameter groups, the message "
    "gives the class, the `lr` before any schedule, the number of trainable tensors and the first of them. "
    "The aggregator's log has all groups. The job reports the rate of the first group that has a tensor.",
)
TRAINING_RESUMED = groups.EVENTS.declare(
    "TrainingResumed",
    "A DDP job has completed its first iteration after a [restart](#workersrestarted). The message says how "
    "long training stood still, and repeats the cause. In any other job, a new aggregator trains: the "
    "message names its checkpoint, and the number and the time of the iterations that must be repeated.",
)
SAVE_FAILED = groups.EVENTS.declare(
    "SaveFailed",
    "The script of a DDP job was told to stop, and failed or was killed before it had exited, so it may not "
    "have [saved](../advanced/save-on-sigterm.md#when-a-save-fails). The summary, `status` and `explain` "
    "repeat the latest such warning.",
    remedy="Correct the error in the message. If a worker was killed, raise "
    "`spec.runPolicy.suspendGraceSeconds`, or make the save faster.",
)
SHARD_REPLACED = groups.EVENTS.declare(
    "ShardReplaced",
    "A shard exited, disappeared or was unreachable, and its next attempt will start. The event is a "
    "`Warning` for a crash, and `Normal` for a disruption. If no other shard could take over its part, "
    "`AggregatorReplaced` follows.",
    remedy="After a crash, read its log: `backupsync logs NAME --shard I -p`.",
)
SHARDS_GIVEN_UP = groups.EVENTS.declare(
    "ShardsGivenUp",
    "The job has [shards only by default](../advanced/shards.md#default-shards), and they could not start, "
    "failed, or held quota or room that a worker needs, or the optimizer needs a single process. All pods "
    "restart without shards, and no failure is counted. The job "
    "tries the shards again when it resumes.",
    remedy="None is needed. For faster exchanges, remove the cause, and suspend and resume the job.",
)
SHARDS_RESIZED = groups.EVENTS.declare(
    "ShardsResized",
    "The default shards request less memory than the model needs. The aggregator and the shards restart "
    "with [the right request](../advanced/shards.md#memory), and no iteration is lost.",
)
SHARD_TAKEN_OVER = groups.EVENTS.declare(
    "ShardTakenOver",
    "Another shard serves the part of a shard that is lost, has missed two heartbeats, is slow or is being "
    "terminated. Training continues, and no iteration is lost.",
)
SHARD_RESTORED = groups.EVENTS.declare(
    "ShardRestored",
    "The parts in the message are served by their own shards, and with mirrors have two copies again. Or "
    "silent shards have answered again, so that training continues without a loss.",
)
SHARD_MOVING = groups.EVENTS.declare(
    "ShardMoving",
    "A new attempt starts to take over from a shard that is being terminated, is on a node that is about to "
    "be removed, is slow, or follows a worker to another node. Training continues.",
)
SHARD_MOVED = groups.EVENTS.declare(
    "ShardMoved",
    "The new attempt of a shard has received the shard's state, and no iteration was lost.",
)
SHARD_MOVE_CANCELLED = groups.EVENTS.declare(
    "ShardMoveCancelled",
    "The new attempt of a shard failed, could not start or is no longer needed, so the shard stays. While "
    "the cause remains, the move is tried again, unless the shard was only following a worker.",
    remedy="If it could not start, free capacity on another node.",
)
PEER_REFUSED = groups.EVENTS.declare(
    "PeerRefused",
    "The aggregator rejected a peer: a pod with another job's key (`wrong-key`), one that came back after "
    "it was replaced (`not-a-member`), or an unknown peer. Training continues without it. This is reported "
    "once per code, and at most every ten minutes after that.",
    remedy="The aggregator's log names the peer, and its `/metrics` has the counts. "
    "A replaced worker that comes back exits by itself.",
)
VOLUME_EXPANDING = groups.EVENTS.declare(
    "VolumeExpanding",
    "The manifest asks for more storage than the job's PVC has, so the operator has raised the PVC's "
    "request. The storage driver now expands the volume.",
    remedy="If the PVC keeps the condition `FileSystemResizePending`, its driver cannot expand a volume that "
    "is in use. Suspend and resume the job.",
)
VOLUME_NOT_EXPANDED = groups.EVENTS.declare(
    "VolumeNotExpanded",
    "The API server has refused to expand the job's PVC. A job that has started continues on the volume as "
    "it is, and the operator tries again every minute.",
    remedy="Set `allowVolumeExpansion: true` in the StorageClass, or raise the namespace's storage quota. To "
    "make room instead, remove the files of earlier jobs with `backupsync checkpoints NAME --remove all`.",
)
NOT_RESUMED = groups.EVENTS.declare(
    "NotResumed",
    "An earlier job has trained on this job's PVC, and this job does not continue it, because it has no "
    "`checkpoint.resumeFrom`. The earlier job's checkpoints are kept.",
    remedy="If the job was meant to [continue](../advanced/start-and-resume.md#resume-a-job-on-a-cluster), "
    "delete it, and create it again with the UID from the message.",
)
MEMORY_UNREADABLE = groups.EVENTS.declare(
    "MemoryUnreadable",
    "`status.memory`, where the operator stores its internal state, is unreadable: it was edited, or only "
    "partly restored. The operator leaves this job and its pods alone.",
    remedy="Restore the previous `status.memory`. If you cannot, delete the job, and create it again with "
    "[`checkpoint.resumeFrom`](../advanced/start-and-resume.md#resume-a-job-on-a-cluster), so that it "
    "continues from its latest checkpoint.",
)
EVALUATION_FAILED = groups.EVENTS.declare(
    "EvaluationFailed",
    "The latest evaluation raised an exception or was aborted. This is reported once per problem.",
    remedy="Read the traceback in the log of the worker that ran the evaluation, or raise "
    "`evaluation.deadlineSeconds` if the message names it.",
)

STARTED = groups.LOCAL_EVENTS.declare(
    "Started", "A process of the job was started. The message has its process ID and says why."
)
EXITED = groups.LOCAL_EVENTS.declare(
    "Exited",
    "A process of the job has exited. The message has its [exit code](#exit-codes-of-a-jobs-processes), and "
    "a `Warning` also has its error output.",
)
KILLED = groups.LOCAL_EVENTS.declare("Killed", "All processes were killed after a second Ctrl-C.")
SPEC_CHANGED = groups.LOCAL_EVENTS.declare(
    "SpecChanged",
    "The job's spec was changed while it ran or when it was resumed. The message lists the changes.",
)
SPEC_REFUSED = groups.LOCAL_EVENTS.declare(
    "SpecRefused",
    "A change to the spec of a running job was rejected, and the job continues as before.",
    remedy="Correct the change as the message says.",
)
STATE_NOT_WRITTEN = groups.LOCAL_EVENTS.declare(
    "StateNotWritten",
    "The job's status cannot be saved in its state directory, so no process is started or stopped. The run "
    "ends with an error if this lasts.",
    remedy="Free space in the directory that the message names.",
)
