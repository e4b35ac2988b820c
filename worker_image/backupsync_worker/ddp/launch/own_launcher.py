"""DDP mode under the user's own launcher: rank 0 starts the aggregator, and tells the others where it is.

With a DDP model, the aggregator's key goes through the process group. Until then, and with FSDP, no
collective is safe to add. An aggregator that only observes therefore has its key in torch's store, which
others can read. It permits no skip, and sends out nothing of what it learns.

A rank that only has `BACKUPSYNC_OBSERVE` set is passive: it uses that aggregator even with a DDP model, and
adds no collective. A later `enable` turns it into any other rank.
"""

import atexit
import multiprocessing.util
import os
import secrets
import socket
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

import msgspec

from backupsync.ddp import standalone
from backupsync.ddp.findings import SAME_RANK_REMEDY
from backupsync.errors import BackupSyncError
from backupsync.protocol.launch_config import NODE_VARIABLE, OBSERVE_VARIABLE
from backupsync.protocol.wire.ddp_messages import Heartbeat
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.file_status import exists
from backupsync.runtime.tested_torch import untested_torch_warning
from backupsync.spec import SkipPolicy
from backupsync_worker.ddp.connection import Credentials, say
from backupsync_worker.ddp.start import USE_DDP, Rank, launcher_rank

if TYPE_CHECKING:
    from backupsync_worker.ddp.hooks import Hooks
    from backupsync_worker.ddp.reporter import Reporter

_BROADCAST_BYTES: Final = 512
_ADDRESS_SECONDS: Final = 15.0
"""How long the first iteration waits for the aggregator that only observes. The rank then connects later."""
_SEARCH_SECONDS: Final = 0.1
"""How often a rank asks torch's store for the address of the aggregator that only observes."""
_LATE_SEARCH_SECONDS: Final = 10.0
"""The same after that wait. It is rare, since all ranks may go on asking for as long as the job runs."""
_STANDSTILL_SECONDS: Final = 10.0
"""After so long without progress or a first iteration, rank 0 starts an aggregator to report the hang."""
_MARKER_VARIABLE: Final = "BACKUPSYNC_DDP_MARKER"
"""The variable that names a file, which child processes create once they have used DDP mode."""


class Options(NamedTuple):
    """The arguments of `backupsync.ddp.enable`."""

    backup_workers: int
    processes_per_worker: int | None
    port: int
    trace: str | None
    skip_policy: str
    shuffles: bool = False

    @property
    def trusts_data(self) -> bool:
        """Whether a rank may skip without a sampler that shuffles across the ranks."""
        return self.shuffles or self.skip_policy == SkipPolicy.ITERATION_TIME


def enable(options: Options) -> None:
    """Implement `backupsync.ddp.enable`. If DDP mode is on and not passive, the options are ignored."""
    if isinstance(Rank.current, _OwnRank) and Rank.current.is_passive:
        _validate(options)
        Rank.current.activate(options)
    elif isinstance(Rank.current, _OwnRank):
        for name, new, old in zip(options._fields, options, Rank.current.options, strict=True):
            if new != old:
                say(
                    f"warning: enable() ignores {name} = {new}, because DDP mode is already on with {old}; "
                    "turn it on only once, or with the same options"
                )
    elif Rank.current is not None:
        say("enable() changes nothing, because the job has already turned on DDP mode with its own options")
    else:
        _validate(options)
        atexit.register(_OwnRank(options).exit)


def observe(torch_version: str) -> str:
    """Turn on passive monitoring in a rank. Return a message if this torch prevents that, and else ""."""
    if Rank.current is not None or launcher_rank() is None:
        return ""
    if untested := untested_torch_warning(torch_version):  # its hooks might raise in the script
        return f"{untested.fact}; upgrade BackupSync, or use torchrun -m backupsync.ddp --backup-workers 0"
    options = Options(0, processes_per_worker=None, port=0, trace=None, skip_policy=SkipPolicy.THROUGHPUT)
    try:
        atexit.register(_OwnRank(options, is_passive=True).exit)
    except Exception:
        _remove_current_rank()
        raise
    return ""


def _remove_current_rank() -> None:
    rank = Rank.current
    Rank.current = None
    if rank is not None:
        rank.connection.close()
        if rank.hooks is not None:
            rank.hooks.remove()


def _validate(options: Options) -> None:
    processes = 1 if options.processes_per_worker is None else options.processes_per_worker
    for name, value, least in (
        ("backup_workers", options.backup_workers, 0),
        ("processes_per_worker", processes, 1),
        ("port", options.port, 0),
    ):
        if type(value) is not int or not least <= value <= 65535:
            raise BackupSyncError(f"{name} = {value!r}: must be a whole number from {least} to 65535")
    if options.skip_policy not in list(SkipPolicy):
        raise BackupSyncError(f"skip_policy = {options.skip_policy!r}: must be {' or '.join(SkipPolicy)}")
    if type(options.shuffles) is not bool:
        raise BackupSyncError(f"shuffles = {options.shuffles!r}: must be True or False")
    if "TORCHELASTIC_RUN_ID" in os.environ:  # elsewhere, WORLD_SIZE may count nodes
        _processes_per_worker(int(os.environ["WORLD_SIZE"]), options)


def _processes_per_worker(world: int, options: Options) -> int:
    """Return how many of the `world` ranks form one worker. Raises BackupSyncError for wrong options."""
    backups = options.backup_workers
    default = _default_processes_per_worker(world, backups)
    processes = options.processes_per_worker or default
    if world % processes:
        raise BackupSyncError(f"processes_per_worker = {processes}: must divide the world size, {world}")
    may_have_shrunk = int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0")) > 0
    if world > 1 and backups >= world // processes and not may_have_shrunk:
        raise BackupSyncError(
            f"backup_workers = {backups}: must be less than the number of workers, "
            f"{world // processes}; lower it, or start more ranks"
        )
    return processes


def _default_processes_per_worker(world: int, backups: int) -> int:
    """A node is a worker if there are several with equally many ranks. Otherwise each rank is one."""
    local_world = int(os.environ.get("LOCAL_WORLD_SIZE") or _ranks_per_slurm_node(world))
    nodes = int(os.environ.get("GROUP_WORLD_SIZE") or world // local_world)
    if nodes <= 1 or local_world * nodes != world:
        return 1
    is_torchrun = "GROUP_WORLD_SIZE" in os.environ
    return local_world if is_torchrun or backups < nodes else 1


def _ranks_per_slurm_node(world: int) -> int:
    if "," in os.environ.get("SLURM_TASKS_PER_NODE", ""):  # as in "4(x2),3"
        return world
    nodes = int(os.environ.get("SLURM_NNODES", "1"))
    return world if world % nodes else world // nodes


def _is_first_on_one_of_several_nodes() -> bool:
    nodes = os.environ.get("GROUP_WORLD_SIZE") or os.environ.get("SLURM_NNODES", "1")
    local_rank = os.environ.get("LOCAL_RANK") or os.environ.get("SLURM_LOCALID")
    return nodes != "1" and local_rank == "0"


def _credentials(address: str, rank: int) -> Credentials | None:
    """Parse the aggregator's address, "port key [host]", into a rank's credentials; None if it is empty."""
    words = address.split()
    if not words:
        return None
    port, key, *remote_host = words
    host = "127.0.0.1"
    if remote_host:  # rank 0's name for its own machine may mean nothing on this one
        host = os.environ.get("MASTER_ADDR") or remote_host[0]
    return Credentials(f"tcp://{host}:{int(port)}", standalone.JOB, bytes.fromhex(key), rank)


def _exit_with_error(message: str) -> NoReturn:
    """End this rank without an exception, which the script could catch. torchrun then stops the others."""
    say(f"error: {message}")
    os._exit(Exit.BAD_INPUT)


class _OwnRank(Rank):
    """A rank under the user's own launcher, which must start or find an aggregator by itself.

    This module creates one per process, and registers its `exit` with `atexit`. The hooks call it on the
    training thread, while a thread of its own may search for the aggregator. A rank that only monitors
    (`is_passive`) must add no collective, because the other ranks may not have BackupSync's hooks.
    """

    def __init__(self, options: Options, *, is_passive: bool = False) -> None:
        self.options = options
        self.is_passive = is_passive
        self._aggregator: subprocess.Popen[bytes] | None = None
        self._has_ddp_aggregator = False  # the full one, in place of one that only observes
        self._was_used = False
        self._pid: int | None = os.getpid()
        """The process that must run `exit`: this one, or a forked child that trains. None once it has run."""
        self._parent_pid = None if _MARKER_VARIABLE in os.environ else self._pid
        """Set in the first process to turn on DDP mode, which warns at exit if nothing was trained in it."""
        marker = Path(os.environ.get("TMPDIR", "/tmp"), f"backupsync-{secrets.token_hex(16)}")  # noqa: S108
        self._marker = Path(os.environ.setdefault(_MARKER_VARIABLE, str(marker)))
        self._lock = threading.Lock()
        self._has_iterated = False
        self._search: threading.Thread | None = None
        self._search_lock = threading.Lock()
        self._search_over = threading.Event()
        self._is_announced = False
        self._was_observed = False
        node = os.environ.get(NODE_VARIABLE) or socket.gethostname()
        super().__init__(backups=options.backup_workers, node=node, trusts_data=options.trusts_data)
        self.connection.start(None)
        self._refuse_wrong_training()
        if _is_first_on_one_of_several_nodes():
            self.check_rdma(f"node {node}")

    def activate(self, options: Options) -> None:
        self.options = options
        self.backups = options.backup_workers
        self.connection.has_backups = options.backup_workers > 0
        self.connection.reports_outages = True
        self.is_passive = False
        self._trusts_data = options.trusts_data
        self._set_data_rules()
        self._refuse_wrong_training()

    def _refuse_wrong_training(self) -> None:
        if not self.backups:  # the job is only observed
            return
        self.refuse_same_part(_exit_with_error, SAME_RANK_REMEDY)
        # Under srun or MPI, another library such as Horovod may exchange the gradients.
        if "TORCHELASTIC_RUN_ID" in os.environ and launcher_rank() is not None:
            self.refuse_separate_copy(_exit_with_error, "only observe the ranks, with 0 backup workers")

    def _create_hooks(self, reporter: "Reporter") -> "Hooks":
        from backupsync_worker.ddp.agreement import AgreeingHooks  # noqa: PLC0415 -- it imports torch

        return AgreeingHooks(
            reporter,
            self._connect,
            self._on_plain_backward,
            self._on_plain_iteration,
            self._note_use,
            lambda: self.is_passive,
        )

    def _on_plain_iteration(self) -> None:
        if not (self._has_iterated or self._has_ddp_aggregator) and self._pid is not None:
            self._has_iterated = True
            self._note_use()
            search = self._start_search()
            search.join(_ADDRESS_SECONDS)
            if self.is_passive and self._prints and search.is_alive() and not self._is_announced:
                say(
                    "warning: the script trains without observation until rank 0 starts the aggregator; set "
                    f"{OBSERVE_VARIABLE}=1 in every rank"
                )

    def _heartbeat(self) -> Heartbeat:
        beat = super()._heartbeat()
        has_group = beat.position and beat.position.started
        if has_group and time.monotonic() - self.monitor.progressed_at > _STANDSTILL_SECONDS:
            self._start_search()
        return beat

    def _start_search(self) -> threading.Thread:
        with self._search_lock:
            if self._search is None:
                # The store can block for a long time.
                self._search = threading.Thread(target=self._find_observer, name="backupsync", daemon=True)
                self._search.start()
            return self._search

    def _find_observer(self) -> None:
        """Start or await the monitoring-only aggregator, until the ranks start the full one."""
        import torch.distributed as dist  # noqa: PLC0415 -- the script has imported it

        from backupsync_worker.ddp.agreement import SharedAddress  # noqa: PLC0415

        if self._search_over.is_set():
            return
        with suppress(BackupSyncError, RuntimeError, ValueError):  # the group or its store is gone
            rank = dist.get_rank()
            self.connection.reports_outages = rank == 0 or not self.is_passive  # once for the whole job
            shared = SharedAddress()
            if rank == 0:
                self._is_announced = True
                shared.announce()
                shared.publish(self._start_observer(dist.get_world_size()))
            late_at = time.monotonic() + _ADDRESS_SECONDS
            address = None  # it is empty if rank 0 has started no such aggregator
            while address != "" and not (self.connection.is_open or self._search_over.is_set()):
                self._is_announced = self._is_announced or shared.is_announced()
                latest = shared.read()
                if latest not in (None, address):  # the first may be of an earlier start
                    address = latest
                    self._connect_to_observer(_credentials(address or "", rank))
                is_late = time.monotonic() > late_at
                self._search_over.wait(_LATE_SEARCH_SECONDS if is_late else _SEARCH_SECONDS)
            self._was_observed = address == "" or self.connection.is_open

    def _start_observer(self, world: int) -> str:
        with self._lock:
            if self._search_over.is_set():
                return ""
            return self._start_aggregator(world, self.options._replace(backup_workers=0), local=False)

    def _connect_to_observer(self, credentials: Credentials | None) -> None:
        with self._lock:
            if not self._has_ddp_aggregator:
                self.connection.start(credentials)

    def _stop_search(self) -> None:
        self._search_over.set()
        if self._search is not None:
            self._search.join(_ADDRESS_SECONDS)
        has_connected = self._has_ddp_aggregator or self._was_observed or self.connection.is_open
        if self._has_iterated and not (has_connected or self.is_passive):
            say(
                f"warning: no iteration was timed, because rank {launcher_rank() or '?'} ended before it had "
                "reached the aggregator beside rank 0"
            )

    def _note_use(self) -> None:
        if not self._was_used:
            self._claim_warnings()
            self._pid = os.getpid()
            self._was_used = True
            multiprocessing.util.Finalize(None, self.exit, exitpriority=0)  # its forked children skip atexit
            if self._parent_pid != self._pid:
                with suppress(OSError):
                    self._marker.touch()

    def _claim_warnings(self) -> None:
        """Any rank may be the one that prints, since the script may not have enabled BackupSync in rank 0."""
        if self._pid is not None:  # at exit, the rank that hosts torch's store may be gone
            from backupsync_worker.ddp.agreement import claim_warnings  # noqa: PLC0415 -- it imports torch

            self._prints = claim_warnings()

    def _warn_unused(self, fact: str, remedy: str) -> None:
        """Print the warning, because there may be no aggregator."""
        self._claim_warnings()
        if self._prints:
            say(f"warning: {fact}; {remedy}")
        if self._parent_pid != os.getpid():
            self._note_use()  # the parent need not warn again

    def _warn_of_plain_passes(self, *, has_communicated: bool) -> None:
        if not self.is_passive:  # else the script has not asked for anything, and need not be distributed
            super()._warn_of_plain_passes(has_communicated=has_communicated)

    def _check_use(self) -> None:
        if self.is_passive:
            return
        if self._parent_pid == os.getpid() and not self._was_used and not exists(self._marker):
            copies = ", as with independent copies" if launcher_rank() else ""
            self._warn_unused(
                f"backup workers had no effect{copies}, because neither this process nor one that it started "
                "trained a DistributedDataParallel model in DDP mode",
                "if the script or its framework starts the ranks, call backupsync.ddp.enable() in each of "
                f"them before training, or start it with torchrun -m backupsync.ddp; otherwise {USE_DDP}",
            )

    def _connect(self, ddp: Any) -> None:
        """In all ranks together, connect once. The key is broadcast, since anybody can read the store."""
        if self._has_ddp_aggregator:
            return
        import torch  # noqa: PLC0415 -- the script imports it first

        from backupsync_worker.ddp.agreement import all_use_loopback  # noqa: PLC0415

        rank = torch.distributed.get_rank()
        world = torch.distributed.get_world_size()
        _processes_per_worker(world, self.options)  # so that invalid options raise in every rank
        self._search_over.set()
        with self._lock:
            self._has_ddp_aggregator = True
        self.connection.start(None)
        if self._aggregator is not None:  # it only observed
            self._aggregator.kill()
            self._aggregator.wait()
        address = self._start_aggregator(world, self.options, local=all_use_loopback()) if rank == 0 else ""
        padded = address.encode().ljust(_BROADCAST_BYTES)
        shared = torch.tensor(list(padded), dtype=torch.uint8, device=ddp.device)
        torch.distributed.broadcast(shared, 0, group=ddp.process_group)
        address = bytes(shared.tolist()).decode()
        if credentials := _credentials(address, rank):
            self.connection.open(credentials)

    def _start_aggregator(self, world: int, options: Options, *, local: bool) -> str:
        """Start the aggregator and return its address, or "". As a thread it would compete for the GIL."""
        local |= os.environ.get("LOCAL_WORLD_SIZE") == str(world)
        processes = _processes_per_worker(world, options)
        key = secrets.token_bytes(32)
        workers = world // processes
        interface = "127.0.0.1" if local else "*"
        listen = f"tcp://{interface}:{options.port}"
        wanted = options.backup_workers
        backups = min(wanted, workers - 1)
        if backups < wanted:
            say(
                f"warning: backup_workers = {wanted} is lowered to {backups}, because it must be less than "
                f"the number of workers, {workers}; start more ranks to use all of them"
            )
        policy = SkipPolicy(options.skip_policy)
        only_observes = not self._has_ddp_aggregator
        settings = standalone.Settings(
            listen, key, workers, backups, processes, options.trace, policy, only_observes
        )
        command = [sys.executable, "-P", "-m", standalone.__name__]
        try:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)  # noqa: S603
            assert process.stdin is not None and process.stdout is not None
            self._aggregator = process
            with process.stdin, process.stdout:
                process.stdin.write(msgspec.json.encode(settings) + b"\n")
                port = int(process.stdout.readline())
        except (OSError, ValueError):
            say("the aggregator did not start, so the script trains as plain DDP")
            return ""
        host = ""
        if not local:
            host = os.environ.get("MASTER_ADDR") or socket.getfqdn()
        return f"{port} {key.hex()} {host}"

    def exit(self) -> None:
        """Disconnect. The rank that has started the aggregator also stops it, and waits for its summary."""
        if self._pid != os.getpid():
            return
        self._pid = None
        self._stop_search()
        self.close(finished=not hasattr(sys, "last_value"))
        if self._parent_pid == os.getpid():
            self._marker.unlink(missing_ok=True)
        if self._aggregator is not None:
            self._aggregator.terminate()
            with suppress(subprocess.TimeoutExpired):
                self._aggregator.wait(2 * standalone.LAST_REPORTS_SECONDS)
