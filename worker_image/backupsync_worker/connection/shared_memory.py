"""The shared memory through which a worker exchanges tensors with an aggregator on the same host."""

import logging
import mmap
import sys
from typing import Final

from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import Region
from backupsync.protocol.wire.shared_memory import ReadOnlyMapping, map_readable, map_writable

_KEPT_VERSIONS: Final = 8
"""For how many updates a region stays mapped after its last use. The aggregator reuses them in turn."""

_log = logging.getLogger(__name__)


class SharedMemoryMappings:
    """Shared memory of an aggregator on this host, for writing gradients and reading parameters."""

    def __init__(self, gradient: Region | None, buffers: tuple[int, int] = (0, 0)) -> None:
        """Map the gradient's shared memory if possible. `buffers` is the byte range of the buffers."""
        self._buffers = buffers
        self.gradient: mmap.mmap | None = None
        """The shared memory that gradients are written to, or None if they must be sent over the socket."""
        self._parameters: dict[int, tuple[int, ReadOnlyMapping]] = {}
        """By region number, the update in which it was last used, and its mapping."""
        self._updates = 0
        if gradient is not None:
            try:
                self.gradient = map_writable(gradient)
            except OSError as error:
                _log.warning(
                    "cannot map the aggregator's shared memory, so tensors are sent over the socket: %s",
                    error,
                )

    def write_buffers(self, buffers: Buffer) -> bool:
        """Write the buffers after the gradient, or return False if its memory is unmapped or has no room."""
        begin, end = self._buffers
        if self.gradient is None or len(self.gradient) < end:
            return False
        self.gradient[begin:end] = buffers
        return True

    def disable_buffers(self) -> None:
        """Stop passing the model's buffers through shared memory, as they may no longer fit there."""
        self._buffers = 0, sys.maxsize

    def parameters(self, region: Region) -> ReadOnlyMapping:
        """Map the aggregator's shared parameters read-only, or raise OSError."""
        if region.number in self._parameters:
            _, mapping = self._parameters[region.number]
        else:
            mapping = map_readable(region)
        self._updates += 1
        self._parameters[region.number] = self._updates, mapping
        oldest = self._updates - _KEPT_VERSIONS
        self._parameters = {n: kept for n, kept in self._parameters.items() if kept[0] > oldest}
        return mapping
