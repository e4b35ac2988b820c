"""Reasons of the warnings about the user's program."""

from backupsync.reasons import groups

COPY_LACKS_STARTING_WEIGHTS = groups.PROGRAM_WARNINGS.declare(
    "CopyLacksStartingWeights",
    "The program copied its model before `attach()` loaded the starting weights, for example as a frozen "
    "reference. The copy keeps the weights that the model was created with.",
    remedy="If the copy needs the starting weights, make it after `attach()` in a script, or load them in "
    "the program.",
)
COMPILED_KEYS = groups.PROGRAM_WARNINGS.declare(
    "CompiledKeys",
    "The model is wrapped by `torch.compile`, so its model files have `_orig_mod.` in their keys.",
    remedy="Remove that prefix before `load_state_dict` of an uncompiled model, or compile with "
    "`model.compile()`. `initFrom` and `checkpoint.from` accept both.",
)
PROGRAM_CHANGED = groups.PROGRAM_WARNINGS.declare(
    "ProgramChanged",
    "The job resumed with program files that differ from those its checkpoint was trained with.",
    remedy="No action is needed if this is intended.",
)
PROGRAM_EDITED = groups.PROGRAM_WARNINGS.declare(
    "ProgramEdited",
    "A file that the script of a DDP job has opened itself, such as its configuration, has changed while the "
    "job trains. Unlike a module, it [cannot be restored](ddp.md#edited-code), so a restart would fail the "
    "job, and it no longer replaces stragglers.",
    remedy="Undo the change, or suspend and resume the job if it should train with the new version.",
)
OPTIMIZER_IGNORED = groups.PROGRAM_WARNINGS.declare(
    "OptimizerIgnored",
    "The program's own optimizer or schedule has no effect, and [cannot be "
    "compared](../advanced/coming-from-ddp.md#leftover-training-code) with the one in the manifest, which "
    "the job follows. Or the program saves the empty state of its optimizer.",
    remedy="Check `training.optimizer` and `training.schedule`, and remove the program's own. Or remove "
    "`training.optimizer`, and [define both in the `Program`](../advanced/optimizers.md). DDP mode keeps a "
    "script's own.",
)
PARAMETERS_IN_NO_GROUP = groups.PROGRAM_WARNINGS.declare(
    "ParametersInNoGroup",
    "Some parameters require a gradient, but are in no group of [the program's "
    "optimizer](../advanced/optimizers.md). Their gradients are computed and sent, and never applied.",
    remedy="Add them to a group in `optimizer`, or freeze them with `requires_grad_(False)`.",
)
METHOD_IGNORED = groups.PROGRAM_WARNINGS.declare(
    "MethodIgnored",
    "A `Program` has `validation_step` or `val_dataloader` without `evaluate`, or a `collate_fn` that only "
    "`evaluate` uses. Or a dataset has `set_epoch`, which is called only on the `IterableDataset` that "
    "`dataset()` returns.",
    remedy="Use the replacement that the message names. If training does not need the method, no action is "
    "needed.",
)
SCRIPT_NOT_AWAITED = groups.PROGRAM_WARNINGS.declare(
    "ScriptNotAwaited",
    "When training ended, these workers were frozen, still starting, in a dropped step, or had crashed. The "
    "job did not wait for their code after the loop.",
    remedy="Check the result if only that rank saves it. `backupsync get-model NAME` has the final model.",
)
SCRIPT_FAILED_ON_IDLE_WORKER = groups.PROGRAM_WARNINGS.declare(
    "ScriptFailedOnIdleWorker",
    "A worker joined too late to run any step, and its script then failed after the empty loop, for example "
    "on a `loss` that was never set. The script succeeded on another worker.",
    remedy="Make the script handle an empty loop.",
)
SCRIPT_CUT_OFF = groups.PROGRAM_WARNINGS.declare(
    "ScriptCutOff",
    "A thread that ran alongside the training loop, such as a prefetcher, only waited for a queue or an "
    "event for 10 s after the script's last line, and was stopped. Plain Python would wait for it for ever.",
    remedy="Make a prefetcher a daemon thread. If the thread has work left, wait for it in the script.",
)
SCRIPT_THREAD_FAILED = groups.PROGRAM_WARNINGS.declare(
    "ScriptThreadFailed",
    "A thread of the script raised an exception after training. As in plain Python, that does not change "
    "the exit code.",
    remedy="See the traceback in the worker's log.",
)
INVALID_METRIC = groups.PROGRAM_WARNINGS.declare(
    "InvalidMetric",
    "`evaluate` returned a value that is not a single number, a name that is not a string, or more than 64 "
    "metrics. Those are left out, and the other metrics are recorded.",
    remedy="Return each number under a name of its own, and save other results from `evaluate` itself.",
)
LOGGED_AFTER_TRAINING = groups.PROGRAM_WARNINGS.declare(
    "LoggedAfterTraining",
    "The script called `log()` after training had ended. Values are sent with gradients, so these are lost.",
    remedy="Print or save them, or return them from `evaluate`.",
)
FINAL_PARAMETERS_MISSING = groups.PROGRAM_WARNINGS.declare(
    "FinalParametersMissing",
    "The script left its loop with `break`, and replaced or converted parameters before the job had ended. "
    "Its model therefore keeps older values than the final ones.",
    remedy="Change the model after the `with` block, or use the job's `model.safetensors`, which "
    "`backupsync get-model` fetches.",
)
TRAINS_WITHOUT_JOINING = groups.PROGRAM_WARNINGS.declare(
    "TrainsWithoutJoining",
    "The script runs backward passes or optimizer steps and has not attached a model. The warning is "
    "withdrawn when a worker joins.",
    remedy="Unless this is a warm-up, [use the session](../advanced/coming-from-ddp.md).",
)
ARGS_NOT_READ = groups.PROGRAM_WARNINGS.declare(
    "ArgsNotRead",
    "`program.args` is set, and the script never reads `session.args`.",
    remedy="Read it, or use `program.argv` for a command line.",
)
ARGV_NOT_READ = groups.PROGRAM_WARNINGS.declare(
    "ArgvNotRead",
    "`program.argv` is set, and no file of the program mentions `sys.argv` or an argument parser.",
    remedy="Parse the command line, or use `program.args`.",
)
TRAINS_IN_EVAL_MODE = groups.PROGRAM_WARNINGS.declare(
    "TrainsInEvalMode",
    "The model, or a trained backbone in it, is in eval mode, as `from_pretrained` returns it: dropout is "
    "off and BatchNorm keeps its statistics.",
    remedy="Call `model.train()`. To keep a part in eval mode on purpose, call its `eval()` after "
    "`attach()` or in `loss`.",
)
MINI_BATCHES_SKIPPED = groups.PROGRAM_WARNINGS.declare(
    "MiniBatchesSkipped",
    "The loss of a mini-batch or micro-batch was None, so it is not trained. Another mini-batch takes the "
    "place of a whole one. The message has the number and the share of the mini-batches that were skipped "
    "whole.",
    remedy="Unless that is intended and rare, fix the data or the error.",
)
LIGHTNING_TRAINER_MISSING = groups.PROGRAM_WARNINGS.declare(
    "LightningTrainerMissing",
    "A `LightningModule` reads `global_step` or `current_epoch`, or overrides a training hook. There is no "
    "`Trainer`, so the counters stay 0 and the hooks do not run.",
    remedy="[Keep the Trainer](../advanced/trainer-and-lightning.md), and run its script in DDP mode. Or "
    "count the steps yourself, and move the work of the hooks into the loss.",
)
LOSS_DIVIDED_TWICE = groups.PROGRAM_WARNINGS.declare(
    "LossDividedTwice",
    "The program divides its loss by the number of micro-batches, which BackupSync already does, so the "
    "gradient is too small by that factor.",
    remedy="Remove the division.",
)
TENSOR_NOT_TRAINED = groups.PROGRAM_WARNINGS.declare(
    "TensorNotTrained",
    "The loss has a gradient for a tensor that is not part of the model, such as a prompt stored on `self`. "
    "That tensor is not updated.",
    remedy="Make it an `nn.Parameter` of the module that `model()` returns. Do nothing if it is an input "
    "whose derivative the loss needs.",
)
DATA_PARALLEL_IGNORED = groups.PROGRAM_WARNINGS.declare(
    "DataParallelIgnored",
    "The model is wrapped in `DistributedDataParallel`, with a process group of one.",
    remedy="Attach the model itself.",
)
ASSIGNED_IN_THE_CALLER = groups.PROGRAM_WARNINGS.declare(
    "AssignedInTheCaller",
    "The caller of `backupsync.run` has given a class or module a value that is [not "
    "sent](program.md#run), such as an open connection or more than 128 MiB of data, or has edited the file "
    "since importing it. Workers use the value in the file.",
    remedy="Pass such values in `program.args`.",
)
SAME_MINI_BATCHES = groups.PROGRAM_WARNINGS.declare(
    "SameMiniBatches",
    "Workers seem to train on the same mini-batches, but the job cannot be sure: a `DataLoader` of the "
    "program does not shuffle, or gives them the same labels or indices, or their gradients have the same "
    "loss and norm. Or the dataset keeps giving [identical "
    "mini-batches](../advanced/data-problems.md#wrong-data) within one epoch, for example because it ignores "
    "its index.",
    remedy="Use `session.batch(dataset)`, or [divide the data by rank](../advanced/coming-from-ddp.md#keep-"
    "your-own-dataloader). Return data that must be read in order as an `IterableDataset`.",
)
DATA_SET_UNSEEN = groups.PROGRAM_WARNINGS.declare(
    "DataSetUnseen",
    "Loader processes do not see the dataset as the worker has it. If they get other values, or a changed "
    "dataset can no longer be sent to them, the worker reads it itself, which may be slower. If the program "
    "changes a stream, its loader process keeps reading the original, as that of a `DataLoader` does.",
    remedy="Keep open files and locks out of it, and its settings in its attributes. Or set "
    "`training.loader.workers` to 0.",
)
BATCH_SIZE_DIFFERS = groups.PROGRAM_WARNINGS.declare(
    "BatchSizeDiffers",
    "The program trains on its own `DataLoader`, whose batch size times `accumulate` differs from "
    "`training.batchSize`. Epochs, the schedule and examples are counted with the manifest's value. A job "
    "with `epochs` or `examples` fails with `WrongData` instead, unless the program may train on only a part "
    "of what it reads.",
    remedy="Set `training.batchSize` as the message suggests.",
)
SKIPPING_UNSAFE = groups.PROGRAM_WARNINGS.declare(
    "SkippingUnsafe",
    "In a DDP job, some or all backward passes are computed even by a late rank, because skipping them could "
    "give a wrong result or hang. The message names the cause. Those passes run as in plain DDP.",
    remedy="Training is correct, but waits for slow workers. [DDP mode](../reference/ddp.md#when-a-pass-is-"
    "not-skipped) lists the causes.",
)
DATA_NOT_SHUFFLED = groups.PROGRAM_WARNINGS.declare(
    "DataNotShuffled",
    "The ranks of a DDP job compute every backward pass, because their data is not known to be [shuffled "
    "across the ranks](../reference/ddp.md#which-data-may-be-skipped). Skipping could leave a part of it "
    "untrained. A job without backup workers says so only if it waits for a slow machine.",
    remedy="Use a `DistributedSampler` that shuffles, and call its `set_epoch` in every epoch. If each "
    "rank's batches are a random sample of all data for another reason, set `program.shuffles`.",
)
DDP_NOT_USED = groups.PROGRAM_WARNINGS.declare(
    "DdpNotUsed",
    "The script of a DDP job ended, or ran ten backward passes, before it ran a `DistributedDataParallel` "
    "model. Backup workers have no effect on independent copies, FSDP, DeepSpeed or a manual all-reduce.",
    remedy="Wrap the model in `DistributedDataParallel`, or turn on your framework's DDP strategy. To only "
    "find slow and hung ranks, run without backup workers.",
)
RANK_FINISHED_EARLY = groups.PROGRAM_WARNINGS.declare(
    "RankFinishedEarly",
    "The script of some ranks of a DDP job finished after fewer backward passes than others had begun. The "
    "others then lose their connection or wait, so their error is only a consequence.",
    remedy="Compare the counts in the message. All ranks must run the same number of backward passes, unless "
    "the script uses DDP's `join()`.",
)
NO_SIGTERM_HANDLER = groups.PROGRAM_WARNINGS.declare(
    "NoSigtermHandler",
    "`program.savesOnSigterm` is set, but a rank had no handler for SIGTERM when it completed its first "
    "iteration. The job acts as if the field were not set.",
    remedy="Install the handler in every rank before the training loop, or remove the field.",
)
GRACE_PERIOD_TOO_SHORT = groups.PROGRAM_WARNINGS.declare(
    "GracePeriodTooShort",
    "A checkpoint takes longer than [an eviction leaves for "
    "it](../advanced/checkpoints.md#the-grace-period). Or, in a DDP job, "
    "`program.savesOnSigterm` is set, but an iteration takes longer than [a stop waits for "
    "it](../advanced/save-on-sigterm.md#when-no-step-ends-in-time). A stop may then lose the steps since the "
    "latest checkpoint.",
    remedy="Raise the fields that the message names to the value that it gives. An eviction still uses the "
    "grace period that a pod was created with.",
)
TORCH_NOT_TESTED = groups.PROGRAM_WARNINGS.declare(
    "TorchNotTested",
    "A worker's torch is newer than the [tested versions](../README.md#tested-versions). The job runs as "
    "usual, but BackupSync relies on parts of torch that can change in any release.",
    remedy="If the job or its report seems wrong, use a tested version of torch or upgrade BackupSync.",
)
RDMA_UNUSABLE = groups.PROGRAM_WARNINGS.declare(
    "RdmaUnusable",
    "A worker of a DDP job has RDMA devices, but may not open them, lacks the verbs libraries, or may not "
    "lock enough memory. NCCL then uses TCP between the machines, or fails.",
    remedy="Follow the message; see [RDMA](../advanced/gpus.md#when-the-devices-cannot-be-used).",
)
OBSERVATION_LIMITED = groups.PROGRAM_WARNINGS.declare(
    "ObservationLimited",
    "A DDP job cannot see some of what it needs to name a slow or hung rank, because torch lacks a facility "
    "or observing has failed. Training is not affected.",
    remedy="The message says what is missing, and how to provide it.",
)
BATCHES_NOT_BALANCED = groups.PROGRAM_WARNINGS.declare(
    "BatchesNotBalanced",
    "The script calls `backupsync.ddp.balance`, but does not read `loader.weight` between fetching a batch "
    "and its backward pass, fetches batches ahead, or trains on another loader. All ranks keep equal "
    "batches.",
    remedy="Iterate over the balanced loader, and apply `loader.weight` as [the "
    "guide](../advanced/balance-batches.md#in-a-ddp-script) shows for your loss and your framework.",
)
EPOCH_ORDER_REPEATED = groups.PROGRAM_WARNINGS.declare(
    "EpochOrderRepeated",
    "A loader from `backupsync.ddp.balance` has a sampler that shuffles, but gave two epochs in a row the "
    "same batches.",
    remedy="Call `loader.set_epoch(epoch)` before each epoch. The Trainer and Lightning do that, but "
    "Accelerate does not for a balanced loader.",
)
SAME_RANK = groups.PROGRAM_WARNINGS.declare(
    "SameRank",
    "Several ranks of a DDP job read the same data or claim the same rank, so the job trains on duplicates "
    "or hangs. Usually the script takes `LOCAL_RANK` as its rank, which is right only on a single node. "
    "If that sampler feeds the training, the job then fails with `ProgramRefused`.",
    remedy="On one machine, pass `--standalone` to `backupsync run`. Otherwise, take the rank from `RANK` or "
    "`torch.distributed.get_rank()`, and divide the data by it.",
)
GRAPH_CHANGED = groups.PROGRAM_WARNINGS.declare(
    "GraphChanged",
    "In a DDP job, a late rank computed its backward pass, because the graph had a custom autograd function "
    "or a hook that the rank had not observed yet. Later passes with it can be skipped.",
    remedy="No action is needed, unless the script defines or compiles a function in every step.",
)
