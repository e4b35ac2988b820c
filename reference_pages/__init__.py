"""Generates the pages of `docs/reference/` that follow from the source. `make docs` runs its modules."""
