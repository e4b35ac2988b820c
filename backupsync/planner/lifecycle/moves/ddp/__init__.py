"""Moves the workers of a DDP job, whose ranks must all restart for that."""
