"""Runs the tests that a change is likely to break first: `make test-affected`, and CI's ranked list.

`paths` says which tests belong to a changed file, `ranking` orders them, and `schedule` decides which of them
fit into the time. `runner` starts pytest for one batch at a time, with `plugin`, which logs the `results`.
"""
