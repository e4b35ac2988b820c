"""The copy of a chief's parameters that an aggregator or a shard serves to the workers."""

from typing import Final

import numpy as np
import torch

from backupsync.spec import WireSpec
from backupsync.wire.frames import Buffer
from backupsync.wire.quantization import delta_form
from backupsync.wire.schema import Schema, Section
from backupsync.wire.shared_memory import SharedMemory
from backupsync_aggregator.tensors.compression import QuantizedParameters
from backupsync_aggregator.tensors.flat_storage import Page, PagePool, read_only


class PublishedModel:
    """Holds the parameters of a job whose script runs its own optimizer, and serves them to the workers.

    They come from the chief, the copy of the script that takes the optimizer steps. Only complete versions
    are served.
    """

    def __init__(self, schema: Schema, wire: WireSpec, *, shared: bool = False) -> None:
        self.schema: Final = schema
        self.quantized: QuantizedParameters | None = None
        self.shared_memory: SharedMemory | None = None
        self._wire = wire
        self._pages = PagePool(schema.section_bytes(schema.moving), shared=shared)
        self._next: Page | None = None
        self._published = memoryview(b"")
        self._frozen = torch.zeros(schema.section_bytes(schema.frozen), dtype=torch.uint8)

    def next_page(self) -> Page:
        """Return the memory that receives the next parameters from the process that runs the optimizer.

        The memory of the current parameters is reused for them, unless a worker still reads it.
        """
        if self._next is None:
            self._published = memoryview(b"")
            self._next = self._pages.take()
        return self._next

    def write(self, section: Section, offset: int, data: Buffer) -> None:
        """Store a chunk of the next parameters, which the process that runs the optimizer has sent.

        `section` is "moving" for the trainable tensors and buffers, or "frozen". `offset` counts its bytes.
        """
        target = self._frozen if section == "frozen" else self.next_page().section
        target.numpy()[offset : offset + len(data)] = np.frombuffer(data, np.uint8)

    def publish(self) -> None:
        """Start serving workers the parameters that `write` has stored, in place of the previous ones."""
        page = self.next_page()
        self._next = None
        self._published = self._pages.publish(page)
        self.shared_memory = page.shared
        if self.quantized is not None:
            self.quantized.follow(self._published)
        elif self._wire.compresses:
            form = delta_form(self._wire)
            self.quantized = QuantizedParameters(self.schema, self._wire.chunk_bytes, self._published, form)

    def published(self) -> memoryview:
        """Return the bytes of the trainable tensors and buffers, which stay unchanged while referenced."""
        return self._published

    def frozen_section(self) -> memoryview:
        """Return the packed bytes of the model's frozen tensors, read-only."""
        return read_only(self._frozen)
