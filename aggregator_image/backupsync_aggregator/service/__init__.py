"""Assembles the aggregator of a job with a chief, or with the manifest's optimizer."""
