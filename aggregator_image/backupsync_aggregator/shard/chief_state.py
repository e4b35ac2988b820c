"""A shard's tensors in a job with a chief: its part of the mean, and of the parameters that it serves."""

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import torch

from backupsync.spec import JobSpec
from backupsync.wire import shard_messages as shard
from backupsync.wire.frames import Buffer
from backupsync.wire.schema import Schema
from backupsync_aggregator.shard.state import gradient_of
from backupsync_aggregator.tensors.flat_storage import DTYPES, read_only
from backupsync_aggregator.tensors.gradient_mean import GradientMean, sum_dtype
from backupsync_aggregator.tensors.published_model import PublishedModel


class ChiefShardState:
    """A shard's slice of the mean gradient and the parameters, in a job whose script runs its own optimizer.

    The shard has no optimizer. The chief, the copy of the script that takes the optimizer steps, reads the
    mean, and sends back new parameters for the shard to serve.
    """

    def __init__(self, spec: JobSpec, threads: int) -> None:
        self._wire = spec.aggregation.wire
        self._threads = threads
        self._pool = ThreadPoolExecutor(threads)
        self.model = PublishedModel(Schema(()), self._wire)
        self._mean = memoryview(b"")

    def allocate(self, message: shard.Allocate) -> None:
        """Allocate this shard's slice of the parameters, with the tensors that the message lists."""
        self.model = PublishedModel(Schema(message.schema), self._wire)

    def write(self, message: shard.WriteParameters, payload: Buffer) -> None:
        """Store byte ranges of the new parameters that the script's own optimizer has produced.

        Workers do not get them until a later message tells the shard to serve them.
        """
        data = memoryview(payload)
        at = 0
        for offset, size in message.ranges:
            self.model.write(message.section, offset, data[at : at + size])
            at += size

    def average(
        self, message: shard.ComputeMean, chunks: Sequence[Sequence[torch.Tensor]]
    ) -> shard.StepResult:
        """Average this shard's slice of the accepted gradients, and keep the mean for the script's optimizer.

        `chunks` holds the received chunks of each gradient in `message.terms`. The result says how long this
        took.
        """
        began = time.perf_counter()
        self._mean = memoryview(b"")
        schema = self.model.schema if message.schema is None else Schema(message.schema)
        dtype = DTYPES[self._wire.gradient_dtype]
        gradients = [gradient_of(schema, dtype, *term) for term in zip(message.terms, chunks, strict=True)]
        flat = torch.empty(schema.gradient_elements, dtype=sum_dtype(dtype))
        GradientMean(schema, gradients).write_flat(flat, self._pool, self._threads)
        self._mean = read_only(flat.view(torch.uint8))
        return shard.StepResult(message.iteration, time.perf_counter() - began)

    def read(self, message: shard.Read) -> Buffer:
        """Return the requested byte range of this shard's mean gradient, without a copy."""
        return self._mean[message.offset : message.offset + message.size]
