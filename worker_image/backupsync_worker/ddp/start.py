"""Turns on DDP mode in a rank, and runs a script as `python` would.

torch is patched only once the script has imported it, because a script may first set variables for it.
"""

import atexit
import multiprocessing
import os
import runpy
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from importlib.machinery import SourceFileLoader
from itertools import takewhile
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, ClassVar, Final, NoReturn

from backupsync_startup.import_callbacks import after_import

import backupsync.ddp.decisions  # noqa: F401 -- before a module of the script can shadow its imports
from backupsync import reasons
from backupsync.ddp.hangs import HANG_SECONDS, describe_place, standstill_advice
from backupsync.inject import InjectedStep
from backupsync.protocol.launch_config import NODE_VARIABLE, WorkerLaunch, same_rank_remedy
from backupsync.protocol.wire.ddp_messages import Done, Heartbeat, Position
from backupsync.protocol.wire.messages import Outcome, Timing
from backupsync.reasons import Remark
from backupsync.runtime.file_status import is_file
from backupsync.runtime.formatting import format_duration
from backupsync.runtime.import_path import prepend_import_path, resolve_links
from backupsync.runtime.tested_torch import untested_torch_warning
from backupsync_worker.ddp.connection import Connection, Credentials, say
from backupsync_worker.ddp.launch.one_machine import watch_claimed_ranks
from backupsync_worker.ddp.launch.rdma_check import rdma_warning, use_tcp_if_rdma_must_fail
from backupsync_worker.ddp.measurement.flight_recorder import own_rank
from backupsync_worker.ddp.measurement.heartbeat import RankMonitor
from backupsync_worker.ddp.measurement.host_times import HostTimes
from backupsync_worker.ddp.stopping.rank_stop import Activity, RankStop, has_handler
from backupsync_worker.runtime.own_version.program import OwnVersion
from backupsync_worker.telemetry.metrics import MetricsServer, WorkerMetrics
from backupsync_worker.training.slowness_injection import SlownessInjector

if TYPE_CHECKING:
    from backupsync_worker.ddp.hooks import Hooks
    from backupsync_worker.ddp.reporter import Reporter

_PLAIN_PASSES: Final = 10
"""After this many backward passes without a DDP model, backup workers are taken to have no effect. A script
may run a few before it wraps its model, for example to find a batch size."""
_ONLY_OBSERVE: Final = "; to only find slow and hung ranks, run without backup workers"
USE_DDP: Final = "wrap the model in DistributedDataParallel, or turn on your framework's DDP strategy"
_WITHOUT_DDP: Final = (
    "run one process, with --workers 1 --backup-workers 0; or call backupsync.join(), and run a manifest "
    "that has spec.program.script and no spec.program.ddp"
)
_REFUSAL_SECONDS: Final = 10.0
"""How long rank 0 pauses when it trains without a process group. If the other ranks do so too, they fail the
job in that time, before rank 0 saves its copy as the result."""


def launcher_rank() -> str | None:
    """Return the rank from torchrun, Slurm or MPI, or None, also in a child of `multiprocessing`."""
    if multiprocessing.parent_process():
        return None
    # sbatch also sets SLURM_PROCID, for a script that srun has not started.
    is_srun = os.environ.get("SLURM_STEP_ID") or os.environ.get("SLURM_NTASKS", "1") != "1"
    slurm_variables = ["SLURM_PROCID"] if is_srun else []
    for name in ("RANK", *slurm_variables, "OMPI_COMM_WORLD_RANK", "PMI_RANK"):
        if rank := os.environ.get(name):
            return rank
    return None


class Rank:
    """BackupSync's part of one DDP process: its hooks in torch, its heartbeats and its connection.

    `inject` returns an iteration's simulated slowness, and `on_done` receives the timings of each computed or
    skipped backward pass. `on_step_end` is called after each training step, with the number of complete
    iterations. With `trusts_data`, the rank may skip without a sampler that shuffles across the ranks.
    """

    current: ClassVar["Rank | None"] = None
    is_passive = False
    """Whether only `BACKUPSYNC_OBSERVE` has turned on DDP mode, which must then leave training as it is."""

    def __init__(
        self,
        inject: Callable[[int], InjectedStep | None] = lambda _: None,
        on_done: Callable[[Done], None] = lambda _: None,
        *,
        backups: int,
        node: str,
        trusts_data: bool = False,
        prints: bool = True,
        is_restart: bool = False,
        on_step_end: Callable[[int], None] | None = None,
    ) -> None:
        Rank.current = self
        self.backups = backups  # when the rank started
        self._trusts_data = trusts_data
        self.connection = Connection(has_backups=backups > 0)
        self._host = HostTimes()
        self.monitor = RankMonitor(node, self._host, self.connection.warn, self._gpu_phase)
        self._reported_places: set[str] = set()
        self.connection.heartbeat = self._heartbeat
        self.hooks: Hooks | None = None
        self._prints = prints
        """Whether this rank is the one that prints the warnings at exit if no aggregator is connected."""
        self._is_restart = is_restart
        self._plain_passes = 0
        self._collectives: int | None = None
        self._has_checked_torch = False

        def install(*_: object) -> None:
            from backupsync_worker.ddp import reporter  # noqa: PLC0415 -- it imports torch
            from backupsync_worker.ddp.stopping import step_ends  # noqa: PLC0415 -- it imports torch

            self.hooks = self._create_hooks(reporter.Reporter(self.connection, inject, on_done, self._host))
            self.hooks.reporter.listeners.append(self._check_torch_version)
            if on_step_end is not None:
                self.hooks.step_ends = step_ends.StepEnds(self.hooks.reporter, on_step_end)
            self._set_data_rules()
            self.hooks.install()

        after_import("torch", install)

    def _set_data_rules(self) -> None:
        if self.hooks is not None:
            self.hooks.training_data.is_trusted = self._trusts_data
            self.hooks.training_data.may_try_samplers = not self.is_passive

    def refuse_same_part(self, refuse: Callable[[str], NoReturn], remedy: str) -> None:
        """Call `refuse` with an error if this rank trains on the same part of the data as another one."""

        def watch(*_: object) -> None:
            assert self.hooks is not None
            self.hooks.training_data.on_same_part = lambda fact: refuse(f"{fact}; {remedy}")

        after_import("torch", watch)

    def refuse_separate_copy(self, refuse: Callable[[str], NoReturn], alternative: str) -> None:
        """Call `refuse` if this torchrun rank trains without a process group. `alternative` is a remedy."""
        rank = int(os.environ["RANK"])
        world = int(os.environ["WORLD_SIZE"])

        def on_found(has_ended: bool) -> None:
            if rank:  # rank 0 may be the only rank that trains
                refuse(f"{_separate_copies(rank, world)}; or {alternative}")
            if not has_ended:
                time.sleep(_REFUSAL_SECONDS)

        def watch(*_: object) -> None:
            from backupsync_worker.ddp import separate_copies  # noqa: PLC0415 -- it imports torch

            assert self.hooks is not None
            self.hooks.separate_copy = separate_copies.SeparateCopyCheck(on_found)

        if world > 1:
            after_import("torch", watch)

    def stop_connecting(self) -> None:
        """Never reconnect while being stopped: the aggregator may already expect the restarted ranks."""
        self.connection.say_goodbye(finished=False, prints=False)

    def activity(self) -> Activity:
        """Return whether this rank has begun to load data or train, and whether it is idle now."""
        has_trained = self.hooks is not None and (
            self.hooks.has_run_ddp_model or self.hooks.reporter.backward_passes > 0
        )
        return Activity(trains=has_trained or self._host.fetched_at > 0, is_idle=self.monitor.is_idle())

    def check_rdma(self, where: str) -> None:
        """Warn if NCCL cannot use RDMA. Call this before the script runs, because the script may fail."""
        if warning := rdma_warning(where):
            self.connection.warn(warning)

    def _check_torch_version(self, _: Done) -> None:
        """Warn only after a backward pass, so that a process that merely starts the ranks does not."""
        if not self._has_checked_torch:
            self._has_checked_torch = True
            if warning := untested_torch_warning(sys.modules["torch"].__version__):
                self.connection.warn(warning)

    def _heartbeat(self) -> Heartbeat:
        beat = self.monitor.heartbeat()
        if beat.position and not self.connection.is_open:
            self._report_own_standstill(beat.position)
        return beat

    def _gpu_phase(self) -> str:
        return self.hooks.reporter.timer.unfinished if self.hooks else ""

    def _report_own_standstill(self, position: Position) -> None:
        place = describe_place(position)
        if position.still_seconds < HANG_SECONDS or place in self._reported_places:
            return
        if self.is_passive and not position.started:  # the script may not be distributed at all
            return
        rank = own_rank() if position.started else launcher_rank()
        if rank is None:
            return
        self._reported_places.add(place)
        duration = format_duration(position.still_seconds)
        say(
            f"note: rank {rank} has not moved for {duration}, and is {place or 'in native code'};\n"
            "  it has no connection to the aggregator, so it cannot say where the other ranks are;\n"
            f"  {standstill_advice([position])}\n"
            f"stack of rank {rank} (most recent call last):\n{position.stack}"
        )

    def _create_hooks(self, reporter: "Reporter") -> "Hooks":
        from backupsync_worker.ddp.hooks import Hooks  # noqa: PLC0415

        return Hooks(reporter, on_plain_backward=self._on_plain_backward)

    def _on_plain_backward(self) -> None:
        from backupsync_worker.ddp.graph import count_collectives  # noqa: PLC0415

        self._plain_passes += 1
        if self._plain_passes == 1:
            self._collectives = count_collectives()
        elif self._plain_passes == _PLAIN_PASSES:
            had_collective = self._collectives is None or self._collectives != count_collectives()
            had_message = self.hooks is not None and self.hooks.steps.messages > 0
            self._warn_of_plain_passes(has_communicated=had_collective or had_message)

    def _warn_of_plain_passes(self, *, has_communicated: bool) -> None:
        if has_communicated and not self.backups:
            return  # the job only observes, which needs no DDP model
        remedy = f"unless the script does so later, {USE_DDP}"
        if has_communicated:
            detail = "its ranks communicated in another way, as with FSDP or a manual all-reduce"
            remedy += _ONLY_OBSERVE
        else:
            detail = "its ranks did not communicate between them, like independent copies"
        fact = (
            f"the script ran its first {_PLAIN_PASSES} backward passes without a DistributedDataParallel "
            f"model, and backup workers have no effect on such passes: {detail}"
        )
        self._warn_unused(fact, remedy)

    def _warn_unused(self, fact: str, remedy: str) -> None:
        self.connection.warn(Remark(reasons.DDP_NOT_USED, fact, remedy))

    def _check_use(self) -> None:
        if self.hooks is None or not self.hooks.has_run_ddp_model:
            fact = (
                "the script never ran a DistributedDataParallel model, so its ranks ran as independent "
                "copies, unless it exchanges gradients in another way"
            )
            self._warn_unused(fact, USE_DDP)

    def close(self, *, finished: bool, watches_exit: bool = False) -> None:
        """Send the last reports. `finished` says that the script has ended without an error.

        With `watches_exit`, heartbeats go on while Python waits for the script's threads and exit functions,
        and the caller must close the connection later.
        """
        if self.hooks is not None:
            if finished and self.hooks.separate_copy is not None:
                self.hooks.separate_copy.after_script()
            if finished:
                self.hooks.steps.end_if_due()
            self.hooks.reporter.timer.close()
        observed = self.hooks is not None and self.hooks.reporter.iteration and not self.backups
        had_no_step_left = self._is_restart and not self._plain_passes
        if finished and self._plain_passes < _PLAIN_PASSES and not (observed or had_no_step_left):
            self._check_use()
        self.connection.send(self.monitor.last_heartbeat())
        self.connection.say_goodbye(finished=finished, prints=self._prints)
        if not watches_exit:
            self.connection.close()


@contextmanager
def in_job(
    launch: WorkerLaunch, stop: RankStop, refuse: Callable[[str], NoReturn], version: OwnVersion | None
) -> Iterator[None]:
    """Run the block as one rank of a DDP job, which `refuse` fails. Raises BackupSyncError."""
    spec = launch.parsed_job.spec
    aggregation = spec.aggregation
    must_check_handler = bool(spec.program.saves_on_sigterm)

    def end_step(completed: int) -> None:
        nonlocal must_check_handler
        if must_check_handler and completed:
            must_check_handler = False
            if not has_handler(signal.SIGTERM):
                this_rank.connection.warn(_no_handler(rank))
        if version is not None:
            version.end_step()
            if rank == 0 and (edited := version.find_edit()):
                this_rank.connection.warn(edited)
        stop.end_step(completed)

    rank = int(os.environ["RANK"])
    world = int(os.environ["WORLD_SIZE"])
    pid = os.getpid()
    metrics = WorkerMetrics()
    injector = SlownessInjector(launch)
    is_first_of_worker = rank * aggregation.total % world == 0
    if launch.metrics_port is not None and is_first_of_worker:
        MetricsServer(metrics, launch.metrics_port, launch.metrics_file)
    node = os.environ.get(NODE_VARIABLE, "")
    this_rank = Rank(
        lambda iteration: injector.begin(iteration, iteration * aggregation.total + launch.rank),
        partial(_export, metrics),
        backups=aggregation.backup_workers,
        node=node,
        trusts_data=spec.trusts_data,
        prints=rank == 0,
        is_restart=launch.attempt > 1,
        on_step_end=end_step,
    )
    this_rank.refuse_separate_copy(refuse, _WITHOUT_DDP)
    this_rank.refuse_same_part(refuse, same_rank_remedy(launch))
    stop.listen(this_rank.activity, on_request=this_rank.stop_connecting)
    watch_claimed_ranks(launch, this_rank.connection.warn)
    uses_network = bool(node) and aggregation.total > 1  # the workers of a local run have no node
    if uses_network and is_first_of_worker:
        this_rank.check_rdma(f"worker {launch.rank} on node {node}")
    if uses_network:
        use_tcp_if_rdma_must_fail()
    finished = False
    atexit.register(_close_in, pid, this_rank.connection)  # it runs after the script's own exit functions
    this_rank.connection.open(
        Credentials(launch.endpoint, launch.uid, launch.key(), rank, launch.attempt, aggregation.wire)
    )
    try:
        yield
        finished = True
    except SystemExit as error:
        finished = error.code in (None, 0)
        raise
    finally:
        if os.getpid() == pid:
            finished = finished and not stop.is_requested
            this_rank.close(finished=finished, watches_exit=finished)


def _separate_copies(rank: int, world: int) -> str:
    remedies = []
    if "lightning" in sys.modules or "pytorch_lightning" in sys.modules or "lightning_fabric" in sys.modules:
        devices = int(os.environ["LOCAL_WORLD_SIZE"])
        remedies.append(
            f'with Lightning or Fabric, pass strategy="ddp", devices={devices}, num_nodes={world // devices}'
        )
    if "accelerate" in sys.modules:
        remedies.append(
            "on CPUs, pass use_cpu=True to the Trainer's arguments, or cpu=True to Accelerate's Accelerator"
        )
    remedies.append(
        "in a plain loop, call torch.distributed.init_process_group() before the first step, wrap the model "
        "in DistributedDataParallel, and use a DistributedSampler"
    )
    return (
        f"rank {rank} trains without a process group, so the job's {world} ranks would train separate copies "
        f"of the model; {'; '.join(remedies)}"
    )


def _no_handler(rank: int) -> Remark:
    fact = (
        f"spec.program.savesOnSigterm is set, but rank {rank} had no handler for SIGTERM when it completed "
        "its first iteration, so the job acts as if the field were not set"
    )
    remedy = "install the handler in every rank before the training loop, or remove the field"
    return Remark(reasons.NO_SIGTERM_HANDLER, fact, remedy)


def _close_in(pid: int, connection: Connection) -> None:
    if os.getpid() == pid:
        # The connection's thread would abort the process if it were inside torch while Python shuts down.
        connection.close()


def _export(metrics: WorkerMetrics, done: Done) -> None:
    metrics.phase = "compute"
    metrics.assigned(done.iteration, 0.0)
    metrics.count_outcome(Outcome.DROPPED if done.skipped else Outcome.ACCEPTED)
    compute = done.forward + done.backward
    metrics.computed(Timing(compute, done.other, 0.0, done.cpu, done.run_queue, done.throttled))


def run_script(target: str, argv: Sequence[str], *, module: bool, source: bytes | None = None) -> None:
    """Run `python [-m] TARGET ARGV` in this process, with any `source` in place of the script's file."""
    sys.argv = [target, *argv]
    if module:
        prepend_import_path(Path.cwd())
        runpy.run_module(target, run_name="__main__", alter_sys=True)
        return
    # Unlike `runpy.run_path`, this keeps a relative `sys.argv[0]` beside an absolute `__file__`.
    path = Path(target).absolute()
    prepend_import_path(resolve_links(path).parent)
    main = ModuleType("__main__")
    sys.modules["__main__"] = main
    main.__file__ = str(path)
    main.__loader__ = SourceFileLoader("__main__", str(path))
    vars(main)["__builtins__"] = sys.modules["builtins"]
    try:
        exec(compile(path.read_bytes() if source is None else source, path, "exec"), vars(main))  # noqa: S102
    except ImportError as error:
        if "no known parent package" in str(error):
            error.add_note(_advice_to_run_as_module(path))
        raise


def _advice_to_run_as_module(path: Path) -> str:
    packages = [folder.name for folder in takewhile(_is_package, path.parents)] or ["PACKAGE"]
    module = ".".join([*reversed(packages), path.stem])
    return (
        f"{path.name} uses a relative import, so it must run as a module; in the directory above its "
        f"package, pass `-m {module}` instead of its path (in a manifest, spec.program.module)"
    )


def _is_package(folder: Path) -> bool:
    return is_file(folder / "__init__.py")
