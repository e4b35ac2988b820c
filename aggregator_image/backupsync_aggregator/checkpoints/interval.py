"""Decides when `checkpoint.everyIterations` and `checkpoint.everySeconds` call for a checkpoint."""


class CheckpointInterval:
    """Decides when a job's regular checkpoints are due, by iterations or by seconds.

    The seconds are real ones, even in a job that runs in simulated time.
    """

    def __init__(self, iterations: int | None, seconds: float | None) -> None:
        self._iterations = iterations
        self._seconds = seconds
        self._attempted_iteration = 0
        self._seen_iteration = 0
        self._since: float | None = None

    @property
    def fields(self) -> str:
        """The names of the fields that apply, for a message."""
        values = {"checkpoint.everyIterations": self._iterations, "checkpoint.everySeconds": self._seconds}
        return " and ".join(name for name, value in values.items() if value is not None)

    def restart(self, iteration: int) -> None:
        """Begin a new interval at the next `poll`, so that the time to write or load is no part of it."""
        self._attempted_iteration = iteration
        self._seen_iteration = iteration
        self._since = None

    def poll(self, iteration: int, now: float) -> bool:
        """Return whether a regular checkpoint is due at `iteration` and at the time `now`, in seconds.

        It is never due if the iteration has not changed since the previous `poll` or `restart`.
        """
        if self._since is None:
            self._since = now
        if iteration == self._seen_iteration:
            return False
        self._seen_iteration = iteration
        if self._seconds is not None and now - self._since >= self._seconds:
            return True
        every = self._iterations
        return every is not None and iteration // every > self._attempted_iteration // every
