"""Brings the files of all workers to the volume of worker 0, if only that worker mounts it."""
