"""The aggregator of a DDP job, which permits skips and keeps the trace, but holds no tensors."""
