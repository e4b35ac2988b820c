"""Starts, watches and replaces the replicas of each role: aggregator, chief, shards and workers."""
