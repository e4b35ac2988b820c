"""Datasets and programs for tests of training, and the plain PyTorch results that a job must equal."""
