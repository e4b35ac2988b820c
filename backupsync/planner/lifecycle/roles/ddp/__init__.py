"""Starts, watches and restarts the workers of a DDP job."""
