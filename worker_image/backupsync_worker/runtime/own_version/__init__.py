"""Keeps the ranks of a DDP job on the version of the program with which the job has started."""
