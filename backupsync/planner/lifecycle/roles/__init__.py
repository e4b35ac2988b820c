"""Starts, watches and replaces the replicas of each role: aggregator, shards and workers."""
