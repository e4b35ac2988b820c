"""DDP mode in a worker: starts the ranks, and lets a late rank skip its backward pass."""
