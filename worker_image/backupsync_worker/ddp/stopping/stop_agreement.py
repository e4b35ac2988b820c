"""Spreads a stop to the agents of all workers, and finds the iteration after which all ranks stop.

The agents use the store that worker 0 hosts for the rendezvous. The aggregator would not do: a drain often
evicts it at the same time, and it stops serving the ranks as soon as their restart is decided.

Each request has one verdict, which the first agent to write it decides: the signal, or that the stop is
called off.
"""

import signal
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

import msgspec

from backupsync.protocol.wire.ddp_messages import StopAfterStep
from backupsync_worker.ddp.stopping.stop_files import Proposal, Request, StopFiles

OPTIONAL_SIGNAL = signal.SIGTERM
"""The signal of a stop that replaces a straggler."""
_POLL_SECONDS: Final = 0.1
_FAST_POLL_SECONDS: Final = 0.02
"""The interval during a stop, when the ranks may be waiting to hear after which step they stop."""
_LEAVE_SECONDS: Final = 2.0
"""How long an exiting agent tries to tell the others that it leaves. The store's machine may be down."""
_NOTICE_FAILURE_SECONDS: Final = 3 * _POLL_SECONDS
"""How long worker 0 keeps the store open after its script has failed, so that the other agents see that.
torch logs a stack trace in each agent that still polls a closed store."""
_CALLED_OFF: Final = "called off"
FAILED_KEY: Final = "backupsync/stop/failed"
"""Set in torch's store once the script of any worker has failed or was stopped."""


class _AbandonedError(Exception):
    """Ends the attempt to agree on a last step: this worker's ranks have ended, or another worker failed."""


class _CalledOffError(Exception):
    """A stop for replacing a straggler was withdrawn or has timed out, so training continues."""


def agreed_iteration(proposals: Iterable[Proposal]) -> int | None:
    """Return the highest proposal, or None if the ranks can be signalled at once."""
    proposals = list(proposals)
    if not any(proposal.should_wait for proposal in proposals):
        return None
    return max(proposal.iteration for proposal in proposals)


class StopAgreement:
    """One agent's part in the agreement. A thread makes all store calls, which block if worker 0 is down."""

    def __init__(self, store: Any, files: StopFiles, worker: int, workers: int, ranks: Iterable[int]) -> None:
        self.signal: signal.Signals | None = None
        """The signal with which this worker or another is being stopped, once that is certain."""
        self.is_impossible = False
        """Whether the workers will not agree on a step, so that the ranks are signalled at once."""
        self.number = 0
        """The number of the current or next request. It rises when a request is called off."""
        self._optional_stop: StopAfterStep | None = None
        """In worker 0, the aggregator's command for an optional stop, if that is what the ranks are asked."""
        self._call_off_at = 0.0
        self._is_confirmed = False
        self._store = store
        self._files = files
        self._worker = worker
        self._workers = workers
        self._ranks = list(ranks)
        self._has_failed = False
        self._leaving = threading.Event()
        self._thread = threading.Thread(target=self._run, name="stop-agreement", daemon=True)
        self._thread.start()

    def leave(self, *, failed: bool) -> None:
        """Say that this worker's ranks have ended. With `failed`, the others give up agreeing on a step."""
        self._has_failed = failed
        self._leaving.set()
        self._thread.join(_LEAVE_SECONDS)

    def _run(self) -> None:
        iteration = None
        with suppress(OSError, RuntimeError):  # the disk is full, or worker 0 is gone
            try:
                iteration = self._agree()
            except _AbandonedError:
                self._withdraw()
        if not self._is_confirmed:
            with suppress(OSError):
                self._files.request(None)  # so that no rank is held for an optional stop
        self.is_impossible = iteration is None

    def _agree(self) -> int | None:
        """Wait for a confirmed stop, and return its iteration, or None to signal the ranks at once."""
        while True:
            self._wait_until(self._exchange_requests, _POLL_SECONDS)
            try:
                return self._agree_on_request()
            except _CalledOffError:
                self._files.request(None)
                if self._optional_stop is not None:
                    self._files.call_off(self._optional_stop)
                self._optional_stop = None
                self.number += 1

    def _exchange_requests(self) -> bool:
        """Publish this agent's stop request, if any, and return whether any agent has made one."""
        self._optional_stop = self._files.optional_stop()
        if self._optional_stop is not None:
            self._call_off_at = time.monotonic() + self._optional_stop.seconds
        elif self.signal is None:
            return bool(self._store.check([self._key("request")]))
        self._propose_verdict()  # first, so that no agent takes a stop with a deadline for an optional one
        self._store.set(self._key("request"), "1")
        return True

    def _agree_on_request(self) -> int | None:
        if not self._check_verdict():
            self._files.request(Request(OPTIONAL_SIGNAL, self.number, is_confirmed=False))

        self._wait_during_request(lambda: None not in self._own_proposals())
        self._store.set(self._keys("proposals")[self._worker], msgspec.json.encode(self._own_proposals()))
        self._wait_during_request(lambda: self._store.check(self._keys("proposals")))
        all_proposals = []
        for encoded in self._store.multi_get(self._keys("proposals")):
            all_proposals += msgspec.json.decode(encoded, type=list[Proposal])
        iteration = agreed_iteration(all_proposals)

        if not self._is_confirmed and iteration is not None:
            self._files.decide(iteration, self.number)
        self._wait_until(self._check_verdict)
        self._store.set(self._keys("decided")[self._worker], "1")
        if self._worker == 0:
            # The store ends with this worker, whose script may exit as soon as it has the decision.
            self._wait_until(lambda: self._store.check(self._keys("decided")))
        if iteration is not None:
            self._files.decide(iteration, self.number)
        return iteration

    def _own_proposals(self) -> list[Proposal | None]:
        return [self._files.proposal(rank, self.number) for rank in self._ranks]

    def _propose_verdict(self) -> None:
        command = self._optional_stop
        if self.signal is not None:
            verdict = str(int(self.signal))
        elif command is None:
            return
        elif self._store.check(self._keys("reached")):
            verdict = str(int(OPTIONAL_SIGNAL))
        elif time.monotonic() >= self._call_off_at or self._is_withdrawn(command):
            verdict = _CALLED_OFF
        else:
            return
        self._store.compare_set(self._key("verdict"), "", verdict)

    def _is_withdrawn(self, command: StopAfterStep) -> bool:
        latest = self._files.optional_stop()
        return latest is None or latest.request != command.request

    def _check_verdict(self) -> bool:
        """Tell the ranks and return True once the stop is confirmed, or raise _CalledOffError."""
        if self._is_confirmed:
            return True
        if all(self._files.has_reached(rank, self.number) for rank in self._ranks):
            self._store.set(self._keys("reached")[self._worker], "1")
        self._propose_verdict()
        if not self._store.check([self._key("verdict")]):
            return False
        verdict = self._store.get(self._key("verdict")).decode()
        if verdict == _CALLED_OFF:
            raise _CalledOffError
        self._is_confirmed = True
        self.signal = self.signal or signal.Signals(int(verdict))
        self._files.request(Request(self.signal, self.number))
        return True

    def _wait_during_request(self, condition: Callable[[], bool]) -> None:
        def is_met() -> bool:
            self._check_verdict()
            return condition()

        self._wait_until(is_met)

    def _wait_until(self, condition: Callable[[], bool], poll_seconds: float = _FAST_POLL_SECONDS) -> None:
        while not condition():
            if self._store.check([FAILED_KEY]) or self._leaving.wait(poll_seconds):
                raise _AbandonedError

    def _withdraw(self) -> None:
        if self._has_failed:
            self._store.set(FAILED_KEY, "1")
            if self._worker == 0:
                time.sleep(_NOTICE_FAILURE_SECONDS)
        elif self._leaving.is_set() and self.signal is None:
            self._abstain()
            self.number += 1  # the current request may be called off
            self._abstain()

    def _abstain(self) -> None:
        self._store.compare_set(self._keys("proposals")[self._worker], "", "[]")
        self._store.set(self._keys("decided")[self._worker], "1")

    def _key(self, name: str) -> str:
        return f"backupsync/stop/{self.number}/{name}"

    def _keys(self, name: str) -> list[str]:
        return [self._key(f"{name}/{worker}") for worker in range(self._workers)]
