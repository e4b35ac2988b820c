"""Finds out whether all ranks have DDP mode, before any of them adds a collective that the others would miss.

Each rank announces itself in torch's store before an all-reduce of DDP, and reads the store after it. That
all-reduce ends only when all ranks have begun it, so no announcement is still on its way.
"""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor

from backupsync_worker.ddp.connection import say
from backupsync_worker.ddp.hooks import Hooks
from backupsync_worker.ddp.model import Problem
from backupsync_worker.ddp.reporter import Reporter

_CONNECT_SECONDS: Final = 30.0
_ADDRESS_KEY: Final = "observer"
_ANNOUNCEMENT_KEY: Final = "starts-observer"


class AgreeingHooks(Hooks):
    """The hooks under the user's own launcher, which add a collective only once all ranks have them.

    While `is_passive` returns true, they neither write to the store nor add a collective. They call `on_use`
    when a DDP model has been trained, and when they warn that its passes cannot be skipped.
    """

    def __init__(
        self,
        reporter: Reporter,
        on_all_reduce: Callable[[Any], None],
        on_plain_backward: Callable[[], None],
        on_plain_iteration: Callable[[], None],
        on_use: Callable[[], None],
        is_passive: Callable[[], bool],
    ) -> None:
        super().__init__(
            reporter, on_all_reduce, self._reach_agreement, on_plain_backward, on_plain_iteration
        )
        self._on_use = on_use
        self._is_passive = is_passive
        self._announced_key = ""  # the latest, if any
        self._verdict: bool | None = None  # whether all ranks have the hooks

    def _run(self, roots: list[Tensor], backward: Callable[[], None], *, skipped: bool = False) -> None:
        if self._verdict is None and not self._is_passive():
            self._announce()
        super()._run(roots, backward, skipped=skipped)

    def _announce(self) -> None:
        """The key names all DDP models that await an all-reduce, as another rank may have missed one."""
        waiting = [ddp for ddp, model in self._models.items() if model.pending and model.synchronizes]
        with suppress(RuntimeError):  # the verdict reports a store that fails
            step_keys = sorted(_step_key(ddp) for ddp in waiting if self._is_undecided(ddp))
            if step_keys:
                key = " ".join(step_keys)
                if os.environ.get("MASTER_ADDR") not in ("localhost", "127.0.0.1", "::1"):
                    _store().set("remote", "1")
                _store().append(key, f"{dist.get_rank()} ")
                self._announced_key = key

    def _report(self, problem: Problem | None) -> None:
        super()._report(problem)
        if problem:
            self._on_use()

    def _is_undecided(self, ddp: Any) -> bool:
        return self._verdict is None and ddp.process_group.size() == dist.get_world_size()

    def _reach_agreement(self, ddp: Any) -> bool | None:
        self._on_use()
        if self._is_passive():
            self._on_plain_iteration()
            return None  # the script may still call enable()
        if self._is_undecided(ddp):
            if ddp.device.type == "cuda":
                torch.cuda.synchronize(ddp.device)
            self._verdict = self._decide()
        return bool(self._verdict)

    def _decide(self) -> bool:
        """Whether all ranks have announced their hooks. The first rank to ask decides for all, for good."""
        try:
            present = set(_store().get(self._announced_key).split() if self._announced_key else ())
            missing = [rank for rank in range(dist.get_world_size()) if b"%d" % rank not in present]
            proposal = str(dist.get_rank()) if missing else "all"
            verdict: str = _store().compare_set("verdict", "", proposal).decode()
        except RuntimeError as error:
            say(f"warning: the script trains as plain DDP, because torch's store has failed: {error}")
            return False
        if verdict == str(dist.get_rank()):
            say(
                f"warning: the script trains as plain DDP, because rank {missing[0]} did not turn on DDP "
                f"mode in the same step as rank {verdict}; call backupsync.ddp.enable() in every rank "
                "before training, also in ranks that the script starts itself"
            )
        return verdict == "all"


def claim_warnings() -> bool:
    """Whether this rank prints the warnings: the first to ask does, or all if they share no store."""
    with suppress(RuntimeError):
        if dist.is_initialized():
            rank = str(dist.get_rank())
            return bool(_store().compare_set("warnings", "", rank).decode() == rank)
    return True


def all_use_loopback() -> bool:
    """Whether every rank's `MASTER_ADDR` is a loopback address. Valid only once all have the hooks."""
    return not _store().check(["remote"])


class SharedAddress:
    """Passes the address of a monitoring-only aggregator from rank 0 to the others, through torch's store.

    Its methods raise RuntimeError if the store fails.

    The store may outlast a restart of the ranks, and torchrun counts restarts separately on each node. So
    all starts share the key of the address, and a rank may first read that of an earlier start.
    """

    def __init__(self) -> None:
        self._absence_key = f"no-observer/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}"
        self._store = _own_client(_store())

    def announce(self) -> None:
        """Tell the other ranks that rank 0 is starting an aggregator, which may take long."""
        self._store.set(_ANNOUNCEMENT_KEY, "1")

    def is_announced(self) -> bool:
        """Whether rank 0 has said that it is starting an aggregator, whose address will follow."""
        return bool(self._store.check([_ANNOUNCEMENT_KEY]))

    def publish(self, address: str) -> None:
        """Write the monitoring-only aggregator's address to torch's store, or "" if there is none."""
        self._store.set(_ADDRESS_KEY if address else self._absence_key, address)

    def read(self) -> str | None:
        """Return the aggregator's address; "" if there will be none, and None if rank 0 has not said yet."""
        if self._store.check([self._absence_key]):
            return ""
        return self._store.get(_ADDRESS_KEY).decode() if self._store.check([_ADDRESS_KEY]) else None


def _own_client(store: Any) -> Any:
    """A client of a TCPStore serves one call at a time, and the script may be blocked in its own."""
    client = store
    while hasattr(client, "underlying_store"):
        client = client.underlying_store
    if not isinstance(client, torch._C._distributed_c10d.TCPStore) or not hasattr(store, "clone"):
        return store
    try:  # if the store is gone, torch would retry for the whole of its timeout
        socket.create_connection((client.host, client.port), _CONNECT_SECONDS).close()
    except OSError as error:
        raise RuntimeError(f"cannot connect to torch's store: {error}") from None
    return store.clone()


def _store() -> Any:
    c10d: Any = dist.distributed_c10d
    return c10d.PrefixStore("backupsync", c10d._get_default_store())


def _step_key(ddp: Any) -> str:
    """The key of a model's next all-reduce. A rank that gets its hooks a step later has another."""
    times = ddp.reducer.get_backward_stats()
    trained = any(times) or (ddp.static_graph and ddp._static_graph_delay_allreduce_enqueued)
    if not trained:
        # Gloo also counts send and recv, in which ranks can differ, so the first step has no number.
        return f"{len(times)}/first"
    step = ddp.process_group._get_backend(ddp.device)._get_sequence_number_for_group()
    return f"{len(times)}/{step}"
