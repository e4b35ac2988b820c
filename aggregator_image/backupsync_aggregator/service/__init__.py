"""Assembles the aggregator of a job that is not in DDP mode, from a checkpoint or from the start."""
