"""Builds optimizers, from the manifest or from a description of the program's. Needs torch."""
