"""Counts what a rank has done: to see that it makes progress, and to compare it with the other ranks."""

from collections import Counter

from backupsync.protocol.wire.ddp_messages import Counts


class Progress:
    """Counts of batches, backward passes and collectives, which the hooks write and the heartbeat reads."""

    def __init__(self) -> None:
        self.operations = 0
        """How many collectives, sends, receives, waits for them and backward passes have returned in this
        rank. While the count rises, the rank does not hang."""
        self.has_joined = False
        """Whether the rank has waited in DDP's `join()`, so that it may rightly have fewer batches and
        backward passes than the other ranks."""
        self._batches = 0
        self._backward_passes = 0
        self._training_data: int | None = None
        """The `id()` of the dataset that was read last before a backward pass."""
        self._read_last: int | None = None
        self._other_batches: Counter[int] = Counter()
        """The batches read since the last backward pass from datasets other than the training one, by the
        dataset's `id()`. They may be for an evaluation."""

    def counts(self) -> Counts:
        """Return the counts that should be equal in all ranks, so that a difference can explain a hang."""
        return Counts(batches=self._batches, backward_passes=self._backward_passes)

    def count_operation(self) -> None:
        """Count a collective, send, receive or backward pass that has returned: the rank does not hang."""
        self.operations += 1

    def count_batch(self, dataset: object) -> None:
        """Count a batch that a data loader has delivered from `dataset` to the rank's training thread."""
        self._read_last = id(dataset)
        if self._read_last == self._training_data:
            self._batches += 1
        else:
            self._other_batches[self._read_last] += 1

    def count_backward(self) -> None:
        """Count an outermost backward pass as it begins, and take the dataset read last for training data."""
        self._backward_passes += 1
        if self._read_last is not None:
            self._training_data = self._read_last
            self._batches += self._other_batches[self._read_last]
        self._other_batches.clear()
