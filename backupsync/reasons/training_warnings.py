"""Reasons of the warnings about data, gradients, checkpoints and speed."""

from backupsync.reasons import groups

DATA_CHANGED = groups.TRAINING_WARNINGS.declare(
    "DataChanged",
    "The data has changed since the job was stopped, or a sharded stream must be "
    "[divided again](../advanced/streams.md#scaling) for another number of workers. A job fails with "
    "this reason and keeps its checkpoint if [its stream or its kind of data has changed]"
    "(../advanced/streams.md#if-the-stream-has-changed), or if it counts `epochs` and its dataset has "
    "another length. [Other changes](../advanced/start-and-resume.md#resume-with-other-batch-sizes-or-data) "
    "are a warning, which says how the job continues.",
    remedy="If the job has failed, resume it with the previous data and number of workers, which loses "
    "nothing. Or set `checkpoint.changedData: Restart` to read the new data from its start.",
    also=[groups.FAILED],
)
DATA_DIFFERS = groups.TRAINING_WARNINGS.declare(
    "DataDiffers",
    "Workers have read different examples as the same mini-batch, or data shards overlap, and the job "
    "[cannot be sure]"
    "(../advanced/data-problems.md#wrong-data) that this is a mistake. If their orders differ, "
    "some examples are seen twice, and some never. The report has no `coverage`.",
    remedy="Give every worker the same data in the same order: seed every shuffle, sort files by name, and "
    "use one version of the volume. It is harmless if a stream samples at random, or only its augmentation "
    "differs.",
)
DATA_LOADING_CHANGED = groups.TRAINING_WARNINGS.declare(
    "DataLoadingChanged",
    "The job has resumed from a checkpoint whose version [read some streams differently](../advanced/"
    "upgrade.md#streams-of-earlier-versions). With such a stream, the current epoch repeats some examples "
    "and leaves out others.",
    remedy="No action is needed for other data. Otherwise start a new job if every example matters.",
)
GRADIENTS_NOT_FINITE = groups.TRAINING_WARNINGS.declare(
    "GradientsNotFinite",
    "Gradients contained NaN or infinity. They were not applied, so the model did not learn from their "
    "mini-batches. `nonFiniteLimit` of them in a row end the job, and they count towards "
    "`training.maxLeftOut`.",
    remedy="Check for mini-batches with no labels or only padding (their mean loss is 0/0), the learning "
    "rate, and `training.clipNorm`. If all come from one worker, check its machine.",
)
EXAMPLES_LEFT_OUT = groups.TRAINING_WARNINGS.declare(
    "ExamplesLeftOut",
    "Examples could not be read, also in `aggregation.maxRequeues` retries, and their mini-batches were "
    "trained without them. The message names the first ones. They count towards `training.maxLeftOut`.",
    remedy="Repair them, or remove them from the dataset.",
)
MINI_BATCHES_LEFT_OUT = groups.TRAINING_WARNINGS.declare(
    "MiniBatchesLeftOut",
    "No worker could collate or compute a mini-batch, and it was skipped after `aggregation.maxRequeues` "
    "retries. The message has the last error, and the share of the mini-batches that were left out. Their "
    "examples count towards `training.maxLeftOut`.",
    remedy="Correct the error, or remove the example that causes it. If no mini-batch was ever used for "
    "training, the program itself is failing: see its traceback.",
)
SHORT_BATCH_LEFT_OUT = groups.TRAINING_WARNINGS.declare(
    "ShortBatchLeftOut",
    "`collate` or a `Program`'s loss failed in an epoch's last mini-batch, which has fewer than `batchSize` "
    "examples. The worker ran that code twice more: it worked with the same examples repeated to the full "
    "size, and failed again without them. The job leaves such mini-batches out, and no worker restarts.",
    remedy="Set `training.loader.dropLast` to true, or make the program accept any number of examples. "
    "BatchNorm needs at least two in each micro-batch.",
)
SMALL_BATCH_FAILED = groups.TRAINING_WARNINGS.declare(
    "SmallBatchFailed",
    "The program failed in a mini-batch that `minBatchSize` had made smaller. The job repeats a few examples "
    "and uses full mini-batches until it is resumed. If the same examples fail in a full mini-batch too, the "
    "size is not the cause, and balancing continues. The same applies to the smaller batches of "
    "`belowQuorum.policy: Redistribute`.",
    remedy="Raise `training.minBatchSize`, or remove it. BatchNorm needs at least two examples in each "
    "micro-batch, so at least twice `accumulate` times `worker.processes`.",
)
BALANCED_GRADIENTS_DROPPED = groups.TRAINING_WARNINGS.declare(
    "BalancedGradientsDropped",
    "With `minBatchSize`, all workers finish together, but b gradients are still dropped, including the full "
    "mini-batches of fast workers. That can be slower than equal batches.",
    remedy="Set `aggregation.adaptiveWait: true`.",
)
BATCH_OF_ALL_DATA = groups.TRAINING_WARNINGS.declare(
    "BatchOfAllData",
    "`training.batchSize` is larger than the dataset, so each gradient covers all examples, and the N "
    "gradients are nearly identical. With several `epochs`, the job fails with `WrongData` instead.",
    remedy="Lower `training.batchSize`.",
)
MOST_PASSES_SKIPPED = groups.TRAINING_WARNINGS.declare(
    "MostPassesSkipped",
    "Under `skipPolicy: IterationTime`, these workers of a DDP job skipped more than half of their backward "
    "passes. No other worker computes a skipped mini-batch, so its examples are missing from that epoch. If "
    "each worker always reads the same part of the data, or the job has only one epoch, the model never "
    "learns from them.",
    remedy="Reshuffle the data across workers in every epoch, as `DistributedSampler.set_epoch()` does, or "
    "replace the slow machine. With `backupWorkers: 0` nothing is skipped.",
)
SKIPPING_DOES_NOT_PAY = groups.TRAINING_WARNINGS.declare(
    "SkippingDoesNotPay",
    "The ranks of a DDP job wait for late workers that do not skip. Either their batches are costly or "
    "slow to load, and the model must learn from those, or skipping for their slow machine would raise the "
    "time per trained example.",
    remedy="The time breakdown, which `backupsync explain` shows, says what is known about the cause. "
    "`aggregation.skipPolicy: IterationTime` skips these passes, but changes what the model learns or how "
    "long that takes.",
)
BUFFER_BROADCAST_WAITS = groups.TRAINING_WARNINGS.declare(
    "BufferBroadcastWaits",
    "In a DDP job, all ranks wait for a worker that could skip, when DDP broadcasts the model's buffers "
    "before the forward pass. No skip can save that time.",
    remedy="Pass `broadcast_buffers=False` to `DistributedDataParallel` (`forward_sync_buffers=False` from "
    "torch 2.13 on), unless the ranks need rank 0's buffers in every step.",
)
COLLECTIVE_BEFORE_BACKWARD = groups.TRAINING_WARNINGS.declare(
    "CollectiveBeforeBackward",
    "In a DDP job, all ranks wait for a late worker in one of the script's collectives, before that worker "
    "could skip its backward pass. No skip can save that time. The message names the line.",
    remedy="If the loss does not need the collective, as with logging, move it after backward. Otherwise, "
    "speed up what the worker does before it.",
)
WORKERS_NEVER_ACCEPTED = groups.TRAINING_WARNINGS.declare(
    "WorkersNeverAccepted",
    "Every gradient of these workers arrived too late: they are always slower than the others.",
    remedy="`backupsync explain` shows where they spend their time. Repair or replace their machines.",
)
SHARE_TAKEN_OVER = groups.TRAINING_WARNINGS.declare(
    "ShareTakenOver",
    "The stream is sharded with `shard(rank, total)`, and a worker has continued a data shard after a "
    "restart or a handover. The data shard has no state, or one without its shuffle buffer, so some examples "
    "may be repeated or skipped.",
    remedy="If every example matters, give the data shard [a complete state](../advanced/streams.md), or "
    "remove `shard`; every worker then reads the whole stream.",
)
DATA_SHARD_BEHIND = groups.TRAINING_WARNINGS.declare(
    "DataShardBehind",
    "A data shard's worker is slow or missing, and the message says why no other has taken it over. If it "
    "cannot move, updates wait for that worker. If it only may not move for balance, it has been trained on "
    "much less than the others, and a job with `epochs` trains on its rest last.",
    remedy="[Let the data shards move](../advanced/streams.md#what-lets-a-data-shard-move), or replace "
    "the slow machine.",
)
STREAM_READ_AGAIN = groups.TRAINING_WARNINGS.declare(
    "StreamReadAgain",
    "The stream has `state_dict()`, but its state is too large, cannot be encoded, or does not restore the "
    "same order. After a stop or a lost worker, the stream is read again from its start.",
    remedy="Keep only the position in the state. If the stream has a shuffle buffer, "
    "[shard it by files](../advanced/streams.md#shard-a-stream). [Wrap a library's class]"
    "(../advanced/streams.md#mosaicml-streaming), such as that of mosaicml-streaming.",
)
SLOW_BATCHES_DIFFER = groups.TRAINING_WARNINGS.declare(
    "SlowBatchesDiffer",
    "Dropped or skipped mini-batches differ significantly from the applied ones, in their loss, size or "
    "cost. Some examples, usually long texts or episodes, are underrepresented in training.",
    remedy="Remove `droppedBatches: Discard`, or set `backupWorkers: 0`. In a DDP job, use the default "
    "`skipPolicy`, and give the workers batches of similar length.",
)
NEARLY_ALL_CLIPPED = groups.TRAINING_WARNINGS.declare(
    "NearlyAllClipped",
    "Nearly every gradient was clipped, so the step size no longer depends on the loss, and the effective "
    "learning rate is lower.",
    remedy="Raise `training.clipNorm` or `clipMeanNorm`, unless this is intended.",
)
NOT_REDISTRIBUTED = groups.TRAINING_WARNINGS.declare(
    "NotRedistributed",
    "With `belowQuorum.policy: Redistribute`, the live workers cannot take over the mini-batches of the "
    "missing ones as usual. If the script reads its own data, or a stream's data shards cannot move, the job "
    "waits for them. If the program fails to accumulate several batches, the workers send one gradient for "
    "each.",
    remedy="The message says which it is. Pass the dataset to `attach()`, give the data shards a state, or "
    "raise `training.accumulate` to save memory.",
)
UPDATES_SHRUNK = groups.TRAINING_WARNINGS.declare(
    "UpdatesShrunk",
    "With `belowQuorum.policy: Shrink`, some updates averaged fewer than N gradients: smaller batches at "
    "the same learning rate.",
    remedy="Find out why workers were missing. `policy: Wait` keeps the full batch size, and so does "
    "`Redistribute` if the job allows it.",
)
SCHEDULE_DIFFERS = groups.TRAINING_WARNINGS.declare(
    "ScheduleDiffers",
    "A length in `training.schedule` does not match the job's, so a cosine stops halfway or rises again. Or "
    "the learning rate decays too early because the schedule was written to step once per epoch; or the job "
    "ends during warmup; or a cyclic schedule overrides a parameter group's rate or momentum. The "
    "schedule is applied as torch would apply it.",
    remedy="Omit the length, and the schedule ends with the job. Other numbers count updates.",
)
RATE_UNUSED = groups.TRAINING_WARNINGS.declare(
    "RateUnused",
    "Every trainable parameter is in one of `training.optimizer.groups` that has its own `lr`, so a change "
    "of `training.optimizer.lr` does not reach any.",
    remedy="Edit the groups' rates instead. To end the warning, remove `lr` from one group, and write it "
    "into `optimizer.lr`.",
)
FIGURES_NOT_FINITE = groups.TRAINING_WARNINGS.declare(
    "FiguresNotFinite",
    "A metric that the program logged or evaluated was NaN or infinity. It is omitted from the mean over "
    "micro-batches, and from the status, trace and report. Other metrics are not affected.",
    remedy="Look for a division by zero, or a mean over no examples. Only the first such metric is reported.",
)
STEPS_BEYOND_DATA = groups.TRAINING_WARNINGS.declare(
    "StepsBeyondData",
    "A pass over the data has fewer mini-batches than `aggregation.localSteps`, so each worker makes one "
    "pass between exchanges.",
    remedy="Lower `localSteps` or `batchSize`.",
)
EXCHANGE_BOTTLENECK = groups.TRAINING_WARNINGS.declare(
    "ExchangeBottleneck",
    "In the median of the last 100 iterations, workers waited for the exchange for so long that more shards "
    "would make the job at least 1.3 times as fast. The message names the cause: the aggregator's link, its "
    "CPU, or too few shards. Jobs on one host, and jobs that set `shards: 1`, never get this warning.",
    remedy="Suspend the job and set the fields in the message. `aggregation.shards: Auto`, for one mirrored "
    "shard per worker, can replace the number and `mirrorShards`. The job then waits for its shards, so "
    "if it has given up its default ones, first make room for them. [`plan`](../advanced/choose-n-and-b.md) "
    "compares the options. If the reported Gbit/s are far below the link's speed, check the workers' links, "
    "and give the aggregator more CPUs.",
)
BACKUPS_WASTED = groups.TRAINING_WARNINGS.declare(
    "BackupsWasted",
    "The job loses over a tenth of its time per trained example by dropping gradients that are only just "
    "late. The estimate comes from the one mini-batch in four that is finished even if it is late, so a "
    "running job needs up to about 100 late gradients for it.",
    remedy="Suspend the job and set `aggregation.adaptiveWait: true`, or `false` to keep exactly N without "
    "this warning.",
)
FORWARD_NOT_OVERLAPPED = groups.TRAINING_WARNINGS.declare(
    "ForwardNotOverlapped",
    "The manifest sets `aggregation.overlapForward`, but a worker waits for all parameters before forward. "
    "Training is correct. The message names the cause, such as `torch.compile`.",
    remedy="Remove the field or the cause.",
)
CHECKPOINTS_SLOW = groups.TRAINING_WARNINGS.declare(
    "CheckpointsSlow",
    "Training spends more than 5 % of its time waiting for checkpoints. If they are not "
    "[written in the background](../advanced/checkpoints.md#checkpoints-in-the-background), the "
    "message says why.",
    remedy="Raise `checkpoint.everySeconds` or `checkpoint.everyIterations`, or use faster storage.",
)
EVALUATIONS_MISSING = groups.TRAINING_WARNINGS.declare(
    "EvaluationsMissing",
    "Some evaluations returned no result, or none ran although `evaluation.everyIterations` is set.",
    remedy="The message gives the latest error and its remedy. Check that the program has `evaluate`.",
)
OPTIMIZER_BEGUN_ANEW = groups.TRAINING_WARNINGS.declare(
    "OptimizerBegunAnew",
    "The job was warm-started (`checkpoint.from`) without optimizer state: the source job's optimizer was a "
    "different one, trained other tensors, or was saved with `torch.save`.",
    remedy="A short `training.warmup` helps Adam and similar optimizers.",
)
STARTING_WEIGHTS_CHOSEN = groups.TRAINING_WARNINGS.declare(
    "StartingWeightsChosen",
    "The claim from which the job starts has several runs of a job that was deleted and created again, so it "
    "took the latest. Or only the earlier job's final model has the newest weights, so the optimizer starts "
    "anew.",
    remedy="If these are the wrong weights, name the right file or directory, and start the job again.",
)
STARTING_WEIGHTS_MISSING = groups.TRAINING_WARNINGS.declare(
    "StartingWeightsMissing",
    "`attach()` could not load the starting weights, because the job has no "
    "`backupsync-initial.safetensors`. Training is not affected, but a copy of the model that the script "
    "makes before its loop lacks them.",
    remedy="If that copy needs them, load them into it in the script.",
)
CHECKPOINT_SKIPPED = groups.TRAINING_WARNINGS.declare(
    "CheckpointSkipped",
    "The latest checkpoint was corrupt, so training resumed from an older one.",
    remedy="Unless a crash interrupted the write, check the volume.",
)
RESUME_ITERATION_USED = groups.TRAINING_WARNINGS.declare(
    "ResumeIterationUsed",
    "An earlier job has already gone back to the iteration in `checkpoint.resumeIteration`. Each value "
    "applies once, so this job continues from the latest checkpoint.",
    remedy="Remove the field, or [go back there again](../advanced/start-and-resume.md#go-back-there-again).",
)
BEST_MODEL_ABANDONED = groups.TRAINING_WARNINGS.declare(
    "BestModelAbandoned",
    "The job went back with `checkpoint.resumeIteration` to a checkpoint before its best model. That model "
    "is now `abandoned-model-best.safetensors`, and the job chooses a new one among its coming evaluations.",
    remedy="Copy the file if you need it. The job deletes it if the volume runs out of space.",
)
BUFFERS_BEGUN_ANEW = groups.TRAINING_WARNINGS.declare(
    "BuffersBegunAnew",
    "The job was started by a version that did not save buffers inside `apply_activation_checkpointing`. "
    "They start with their initial values from `model()`, and are averaged and saved from now on. BatchNorm "
    "statistics settle within about 50 iterations.",
)
TRACE_SUMMED_UP = groups.TRAINING_WARNINGS.declare(
    "TraceSummedUp",
    "This is not an error: the trace has reached its size limit, so its oldest gradient records are "
    "summarized. Reports and plots still cover the whole run.",
    remedy="To keep more individual records, raise `trace.limitMebibytes`.",
)
TRACE_INCOMPLETE = groups.TRAINING_WARNINGS.declare(
    "TraceIncomplete",
    "The trace could no longer be written. Reports and plots end at that point, but training continues.",
    remedy="Free space for it.",
)
TRAINS_ON_CPU = groups.TRAINING_WARNINGS.declare(
    "TrainsOnCpu",
    "The template requests a GPU or the machine has one, but torch cannot use it. The message names the "
    "build of torch and the driver.",
    remedy="Follow the message, or set `training.device: cpu`.",
)
CHECKPOINTS_MISSING = groups.TRAINING_WARNINGS.declare(
    "CheckpointsMissing",
    "Some checkpoints could not be written. A later one may have succeeded.",
    remedy="Free up space on the volume, or fix whatever else the error names.",
)
