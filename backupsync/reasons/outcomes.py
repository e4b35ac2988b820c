"""Reasons for which a job succeeds or fails."""

from backupsync.reasons import groups

_RESUME = (
    "To continue from the latest checkpoint, use `--resume` or "
    "[`checkpoint.resumeFrom`](../advanced/start-and-resume.md#resume-a-job-on-a-cluster)."
)

NOT_FINISHED = groups.SUCCEEDED.declare("NotFinished", "The job has not finished yet.", also=[groups.FAILED])
COMPLETED = groups.SUCCEEDED.declare(
    "Completed",
    "All requested iterations, examples or epochs have been trained, and the model is written. In DDP mode, "
    "the script has exited with code 0 on every rank.",
    remedy="Fetch the model with `backupsync get-model NAME`. In DDP mode, the script saves its own files.",
)
STOPPED_EARLY = groups.SUCCEEDED.declare(
    "StoppedEarly",
    "An evaluation met `training.stopWhen`; the message says how.",
    remedy="If `checkpoint.best` is set, fetch the best model with `backupsync get-model NAME --best`. "
    "Without `--best`, you get the last one.",
)
FINISHED_BY_PROGRAM = groups.SUCCEEDED.declare(
    "FinishedByProgram",
    'The program called `session.finish("why")`; the message starts with that text.',
)

BACKOFF_LIMIT_EXCEEDED = groups.FAILED.declare(
    "BackoffLimitExceeded",
    "One rank crashed more than `spec.runPolicy.backoffLimit` times, without training for 10 minutes and 10 "
    "gradients in between. Deletions, evictions and lost nodes never count. The message has the termination "
    "message of the last attempt, usually your program's traceback. In a DDP job, the limit applies to the "
    "[restarts that count](ddp.md#lost-and-slow-workers), of which six hours of training give one back.",
    remedy=f"Read `backupsync logs NAME --rank R`. {_RESUME}",
)
AGGREGATOR_BACKOFF_LIMIT_EXCEEDED = groups.FAILED.declare(
    "AggregatorBackoffLimitExceeded",
    "The aggregator crashed too often, counted as for [BackoffLimitExceeded](#backofflimitexceeded). "
    "Iterations that it repeats after a restart do not count as training.",
    remedy="Read `backupsync logs NAME --aggregator`. If it ran out of memory, the message has "
    "[the values to set](../advanced/shards.md#memory).",
)
SHARD_BACKOFF_LIMIT_EXCEEDED = groups.FAILED.declare(
    "ShardBackoffLimitExceeded",
    "One shard crashed too often, counted as for [BackoffLimitExceeded](#backofflimitexceeded). A shard "
    "that never connects counts as crashed, and so does one that is lost again before the job has got "
    "further.",
    remedy="Read `backupsync logs NAME --shard I`. If it ran out of memory, set "
    "[the values in the message](../advanced/shards.md#memory) or raise "
    "`aggregation.shards` (a number needs `mirrorShards: true` for mirrors). If it was unreachable, check "
    "the NetworkPolicies between workers, shards and aggregator.",
)
PROGRAM_BROKEN = groups.FAILED.declare(
    "ProgramBroken",
    "Your program raised the same error twice (in two workers, or again in a new attempt) before any worker "
    "had computed a gradient, so retrying cannot help.",
    remedy="The message ends with your traceback. Fix the program or its input, then delete and recreate "
    f"the job. {_RESUME}",
)
PROGRAM_REFUSED = groups.FAILED.declare(
    "ProgramRefused",
    "Your program is unusable, and retrying cannot help: it cannot be imported, rejects its command line, "
    "never joins, has no trainable parameters, has [code that the job would "
    "ignore](../advanced/coming-from-ddp.md#leftover-training-code), or an optimizer gets an invalid "
    "argument. In a job that "
    "already trains, a new worker is [tried again](failures.md#an-edited-program) instead. A `Program` that "
    "reaches a [breakpoint](../guide/troubleshooting.md#debug-a-program) always ends the job, and so does a "
    "script in DDP mode that [trains without a process group](ddp.md#a-script-without-a-process-group), or "
    "whose ranks [train on the same part of the data](ddp.md#one-node-or-several).",
    remedy="The message names the problem. Fix the program or the manifest, then delete and recreate the "
    f"job. {_RESUME}",
)
PROGRAM_DIFFERS = groups.FAILED.declare(
    "ProgramDiffers",
    "The program [was edited](failures.md#an-edited-program) while the job ran, so its new workers were "
    "turned away, and too few others were left to train. Workers with [other frozen "
    "parameters](../advanced/gpus.md#large-frozen-models) are turned away too, even after a resume. The job "
    "has written a checkpoint. In a DDP job, a restarted rank has read a changed file that [cannot be "
    "restored](ddp.md#edited-code).",
    remedy="The message names what differs. Restore the frozen parameters, and undo an edit unless the job "
    f"should go on with it. {_RESUME}",
)
GPU_UNUSABLE = groups.FAILED.declare(
    "GpuUnusable",
    "A pod was given a GPU that torch cannot use. The pod is replaced, the job's later pods prefer other "
    "nodes, and an event reports each node once. The job fails if so many ranks find no usable GPU in "
    "`spec.runPolicy.backoffLimit` retries that fewer than N remain. The message names the last pod, its "
    "node, the build of torch and the driver.",
    remedy="Follow the message: update the driver, use an image whose torch fits it, or select other nodes. "
    "Cordon a broken node until it is repaired. See [GPUs](../advanced/gpus.md#when-a-gpu-cannot-be-used). "
    "An [AMD GPU](../advanced/gpus.md#amd-gpus) usually needs `supplementalGroups`.",
    also=[groups.EVENTS],
)
BAD_CONFIGURATION = groups.FAILED.declare(
    "BadConfiguration",
    "A pod's environment is invalid: the key is missing, the port is in use, or the open file limit is too "
    "low for this many workers. Or its image has a BackupSync that speaks another protocol version than the "
    "job's other pods, or does not know a field of the job.",
    remedy="Rebuild your own image with the operator's version. Otherwise, usually a template overrides "
    "something that the operator injects: see [bring your own image](../advanced/bring-your-own-image.md).",
)
CANNOT_WRITE = groups.FAILED.declare(
    "CannotWrite",
    "The checkpoint directory is not writable or has no room for two checkpoints, or a volume in your "
    "template holds the checkpoints of another job (or of an earlier job of this name). A job never silently "
    "resumes from those.",
    remedy="Give the volume [the size](../advanced/checkpoints.md#the-size-of-the-volume) in the message. To "
    "continue the other job, set `spec.checkpoint.resumeFrom` to the UID in the message. To start over, "
    "choose another `spec.checkpoint.path`, or move its checkpoints away. Otherwise check permissions: pods "
    "run as 65532 with `fsGroup` 65532 unless the template overrides that, and NFS may squash the uid.",
)
BAD_INPUT = groups.FAILED.declare(
    "BadInput",
    "A process exited with a non-retryable code that this operator does not recognize.",
    remedy="Read the message, then the log.",
)
NO_CHECKPOINT = groups.FAILED.declare(
    "NoCheckpoint",
    "The aggregator exited in the middle of training, and there is no checkpoint: they were stored in the "
    "pod, deleted, or [not restored](../advanced/start-and-resume.md#restore-from-a-backup). With "
    "`checkpoint.resumeFrom`: the job with that UID has left no checkpoint here. A job never silently "
    "restarts from iteration 0.",
    remedy="Give the next job a [volume](../guide/operations.md#checkpoints-and-volumes) instead of an "
    "`emptyDir`. If the checkpoints exist elsewhere, name them in its `checkpoint.from`.",
)
NOTHING_TRAINED = groups.FAILED.declare(
    "NothingTrained",
    "The data ended before the first update: it was empty, or every mini-batch failed or was skipped. Or "
    "the loss was None for the first ten mini-batches. Or 100 in a row were skipped, were unreadable, "
    "crashed their workers or gave malformed gradients.",
    remedy="Check that `loss` has a `return`, and that the dataset can be read. "
    "`backupsync logs NAME --rank R` shows a worker's errors.",
)
DATA_ENDED_EARLY = groups.FAILED.declare(
    "DataEndedEarly",
    "A stream has ended before the job, and had no examples in its next pass. The job has written a "
    "checkpoint, and the model so far.",
    remedy="[Let each call of `__iter__` start over](../advanced/streams.md#several-epochs), or set "
    f"`training.epochs: 1` for a single pass. {_RESUME}",
)
TOO_MUCH_LEFT_OUT = groups.FAILED.declare(
    "TooMuchLeftOut",
    "Unreadable examples, and mini-batches that crash their workers or give NaN or infinity, have cost more "
    "than [`training.maxLeftOut`](../advanced/data-problems.md#how-much-a-job-may-lose) of the job's "
    "examples. The job has written a checkpoint, but no final model.",
    remedy=f"Repair the data or the program, or raise that field. {_RESUME}",
)
WRONG_DATA = groups.FAILED.declare(
    "WrongData",
    "The job is sure that it would not train on the data that the program and the manifest describe. The "
    "message says [what it has seen](../advanced/data-problems.md#wrong-data). The job has written a "
    "checkpoint, but no final model.",
    remedy="Follow the message. The last updates have used the wrong data, so start again if they matter.",
)
UNKNOWN_METRIC = groups.FAILED.declare(
    "UnknownMetric",
    "`training.stopWhen` or `checkpoint.best` names a metric that `evaluate` does not return. If training "
    "had already ended, this is only a warning.",
    remedy="Use one of the metrics in the message, and resume from the checkpoint.",
    also=[groups.TRAINING_WARNINGS],
)
NO_VALID_EVALUATION = groups.FAILED.declare(
    "NoValidEvaluation",
    "`training.stopWhen` or `checkpoint.best` is set, and three evaluations in a row raised an exception, or "
    "returned something other than a number for that metric. Evaluations that passed their deadline or lost "
    "their worker do not count.",
    remedy="Correct the error in the message, and resume from the checkpoint.",
)
EVALUATION_LOST = groups.FAILED.declare(
    "EvaluationLost",
    "An evaluation that `training.stopWhen` or `checkpoint.best` needs has lost the worker of one rank three "
    "times, or no worker came to run the final one. It is only a warning if a resumed job cannot read the "
    "parameters that were being evaluated at its checkpoint, and evaluates the checkpoint's own instead.",
    remedy="See in the workers' logs why they were lost, and resume from the checkpoint. For the warning, "
    "check the object store, or the [size of the volume](../advanced/checkpoints.md#the-size-of-the-volume).",
    also=[groups.TRAINING_WARNINGS],
)
NO_BEST_MODEL = groups.FAILED.declare(
    "NoBestModel",
    "Training is complete and the final model is saved, but no evaluation gave a finite value for the metric "
    "of `checkpoint.best`.",
    remedy="See the job's warnings. After a correction, resuming the job evaluates the final model.",
)
BEST_MODEL_LOST = groups.FAILED.declare(
    "BestModelLost",
    "Training is complete and the final model is saved, but the best model is gone: its aggregator exited "
    "before it could write it, or the checkpoint directory was emptied. No later model was as good.",
    remedy="Use the final model, or `model-best.safetensors` if it exists, which has the best of the others. "
    "Check the object store or the volume.",
)
EPOCHS_UNKNOWN = groups.FAILED.declare(
    "EpochsUnknown",
    "`evaluation.everyEpochs` is set, and the data has no length.",
    remedy="Set `everyIterations` instead.",
)
DATA_NOT_DIVISIBLE = groups.FAILED.declare(
    "DataNotDivisible",
    "`training.minBatchSize` is set, and the data is a stream or comes from the script's own loader.",
    remedy="Give the job a dataset with a length, or remove `minBatchSize`.",
)
BATCH_SIZE_CHANGED = groups.FAILED.declare(
    "BatchSizeChanged",
    "The job resumed with another batch size, and cannot continue at the same example, because its data is "
    "a stream. The checkpoint is unchanged.",
    remedy="Use `--resume` with the `batchSize` that the message names, or start a new job "
    "with `training.initFrom`.",
)
DIVERGED = groups.FAILED.declare(
    "Diverged",
    "More than `nonFiniteLimit` consecutive gradients were not finite.",
    remedy="Try a lower learning rate, warm-up or clipping. The trace has the loss of every gradient. Check "
    "the iteration of the latest checkpoint: it may be from before or after the divergence.",
)
SCRIPT_FAILED = groups.FAILED.declare(
    "ScriptFailed",
    "After its loop the script raised, exited with a code other than 0, or was killed. The model and the "
    "checkpoint are kept. In a DDP job, the message names the rank that failed first.",
    remedy="The message has the traceback. Outside DDP mode, `backupsync get-model NAME` works. "
    f"Otherwise, fix the script. {_RESUME}",
)
DDP_WORKER_LOST = groups.FAILED.declare(
    "DdpWorkerLost",
    "A worker of a DDP job was deleted, evicted, killed or silent, and the workers could not be restarted.",
    remedy="If the script resumes from its own checkpoints, set `spec.program.resumes`.",
)
FILES_NOT_COPIED = groups.FAILED.declare(
    "FilesNotCopied",
    "The script of a DDP job has finished, but the files of some workers have not reached the volume of "
    "worker 0, because it is full, or a pod was lost. The pods that still have files stay for ten minutes.",
    remedy="Run `backupsync get-files` in that time. For the next job, raise `spec.checkpoint.storage` if "
    "the volume was full, or use a `ReadWriteMany` volume, which needs no copy.",
)
RANK_HUNG = groups.FAILED.declare(
    "RankHung",
    "The ranks of a DDP job waited for the rank that the message names, until their process group's timeout "
    "or `runPolicy.hangTimeoutSeconds` had passed.",
    remedy="Look at that rank's line. If it was evaluating or saving, raise the limit.",
)
SCRIPT_TIMED_OUT = groups.FAILED.declare(
    "ScriptTimedOut",
    "The script was still running `runPolicy.afterLoopSeconds` after training had ended. The model and the "
    "checkpoint are kept.",
    remedy="Raise or remove the limit.",
)
SCRIPT_INTERRUPTED = groups.FAILED.declare(
    "ScriptInterrupted",
    "The script was stopped after its loop: its pod was deleted or evicted, or a job that could not resume "
    "was stopped. The model and the checkpoint are kept.",
    remedy="Fetch the model with `backupsync get-model NAME`, and run the rest by hand.",
)
DEADLINE_EXCEEDED = groups.FAILED.declare(
    "DeadlineExceeded",
    "The job was active for longer than `spec.runPolicy.activeDeadlineSeconds`, not counting suspension.",
    remedy=f"Set a longer deadline in the next job. {_RESUME}",
)
PENDING_DEADLINE_EXCEEDED = groups.FAILED.declare(
    "PendingDeadlineExceeded",
    "Training waited longer than `spec.runPolicy.pendingDeadlineSeconds` for pods that could not start. The "
    "message says which and why.",
    remedy="See [pods that do not start](#pods-that-do-not-start).",
)
AGGREGATOR_FAILED = groups.FAILED.declare(
    "AggregatorFailed", "The aggregator failed without giving a reason.", remedy="Read its log."
)
REPLAY_WORKER_LOST = groups.FAILED.declare(
    "ReplayWorkerLost", "A replay lost a worker (local runs only).", remedy="Run the replay again."
)
REPLAY_DATA_DIFFERS = groups.FAILED.declare(
    "ReplayDataDiffers",
    "A replay needs data that no longer exists (local runs only).",
    remedy="Give it the dataset of the traced run.",
)
REPLAY_DIVERGED = groups.FAILED.declare(
    "ReplayDiverged",
    "A replay computed a gradient that differs from the one in the trace (local runs only). The message "
    "names the iteration and the rank.",
    remedy="See [what a replay needs](../advanced/start-and-resume.md#replay-a-run).",
)
