"""Kueue integration: a job with a queue label is gang-admitted through a Workload object.

The planner knows nothing about Kueue; it only receives the reason why a job is held.
"""
