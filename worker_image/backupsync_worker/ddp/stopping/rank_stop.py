"""Gives a rank's script its stop signal at the end of the step that all ranks have agreed on.

This module does not import torch, because a script may first set variables for it.
"""

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec import structs

from backupsync_worker.ddp.stopping.stop_files import Proposal, Request, StopFiles

_POLL_SECONDS: Final = 0.1
_FAST_POLL_SECONDS: Final = 0.01
_HANDLER_SECONDS: Final = 0.1
"""The pause after the signal lets the main thread run the handler, even if another thread trains."""
HOLD_SECONDS: Final = 5.0
"""The longest wait for threads that the handler starts. The Hugging Face Trainer's has a timer of 3 s."""


class Activity(NamedTuple):
    """Whether a DDP rank trains and makes progress, at the time when it is asked to stop."""

    trains: bool  # it has ever loaded data or trained
    is_idle: bool  # as in a hang or a long evaluation


def has_handler(number: signal.Signals) -> bool:
    """Whether the script or its framework handles a signal."""
    return signal.getsignal(number) not in (signal.SIG_DFL, signal.SIG_IGN, signal.default_int_handler)


class RankStop:
    """Negotiates a rank's last step with its agent, and then signals the script."""

    def __init__(self, files: StopFiles, rank: int) -> None:
        self._files = files
        self._rank = rank
        self._lock = threading.Lock()
        self._completed = 0  # iterations, at the end of the last step
        self._proposed: tuple[int, int] | None = None
        """The number of the request that this rank has answered, and the iteration that it proposed."""

    @property
    def is_requested(self) -> bool:
        """Whether the script is being stopped, so that its return does not mean that it has finished."""
        return self._files.requested_signal() is not None or self._files.is_signalled(self._rank)

    def listen(self, activity: Callable[[], Activity], on_request: Callable[[], None] = lambda: None) -> None:
        """Answer stop requests in a thread, as the script may be blocked by a rank that awaits all answers.

        It calls `on_request` once a stop is confirmed.
        """
        arguments = (activity, on_request)
        threading.Thread(target=self._answer, args=arguments, name="backupsync-stop", daemon=True).start()

    def end_step(self, completed: int) -> None:
        """Signal the script if this is the agreed step. It may block, and may run the script's handler."""
        with self._lock:
            self._completed = completed
            proposed = self._proposed
        if proposed is None:
            return
        number, iteration = proposed
        if completed < iteration:
            return
        request = self._await_signal(number, completed)
        if request is not None and self._files.claim_signal(self._rank):
            self._signal_script(request.signal)

    def _await_signal(self, number: int, completed: int) -> Request | None:
        """Block until it is known whether the rank stops after `completed` iterations. None means no."""
        while not self._files.is_signalled(self._rank):
            request = self._files.current_request()
            if request is None or request.number != number:
                break
            if (agreed := self._files.decision(number)) is not None:
                if completed < agreed:
                    break
                if request.is_confirmed:
                    return request
                with suppress(OSError):  # the stop is then called off
                    self._files.mark_reached(self._rank, number)
            time.sleep(_FAST_POLL_SECONDS)
        return None

    def _answer(self, activity: Callable[[], Activity], on_request: Callable[[], None]) -> None:
        answered: int | None = None
        proposal = Proposal()
        while True:
            request = self._files.current_request()
            if request is None:
                self._proposed = None
            elif request.number != answered:
                answered = request.number
                proposal = self._propose(request, activity())
            if request is not None and request.is_confirmed:
                break
            time.sleep(_POLL_SECONDS)
        on_request()
        if not proposal.trains:  # a script that is starting may get its loaders before its signal
            while not activity().trains:
                time.sleep(_POLL_SECONDS)
            with suppress(OSError):
                self._files.propose(self._rank, structs.replace(proposal, trains=True), request.number)

    def _propose(self, request: Request, activity: Activity) -> Proposal:
        with self._lock:
            # A script without a handler may be in the middle of a periodic save.
            is_training = self._completed > 0 and not activity.is_idle
            should_wait = is_training or has_handler(request.signal) or not request.is_confirmed
            proposal = Proposal(self._completed + 1, should_wait, activity.trains)
            with suppress(OSError):  # without an answer, the agent sends the signal
                self._files.propose(self._rank, proposal, request.number)
                self._proposed = request.number, proposal.iteration
        return proposal

    def _signal_script(self, number: signal.Signals) -> None:
        """Send this process the stop signal, and block until the script's handler has had its effect.

        A handler may only start a timer or a thread. If the ranks went on, it would catch them in different
        steps.
        """
        earlier_threads = set(threading.enumerate())
        os.kill(os.getpid(), number)
        time.sleep(_HANDLER_SECONDS)
        deadline = time.monotonic() + HOLD_SECONDS
        for thread in set(threading.enumerate()) - earlier_threads:
            if thread.is_alive():
                thread.join(max(0.0, deadline - time.monotonic()))
