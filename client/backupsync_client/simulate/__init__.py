"""A fast simulator that compares straggler detection rules on jobs with backup workers.

It takes step times from an injection profile, ends each iteration at the N-th gradient, builds the
aggregator's measurement windows, lets each rule act on them and scores the result. Requires NumPy.

- A row is one job under one rule, and an index into the simulator's arrays.
- A block is a run of iterations that the aggregator analyzes for slow workers. In `step_times`, it is the
  `BLOCK` iterations from `block * BLOCK` on.
- An episode is a slowdown of a machine that ends by itself.
- A true straggler is permanently slower than a healthy worker by at least the scenario's `straggler_factor`.
  Restarting or replacing any other worker is a false positive.
- A progress callback gets the fraction of the work that is done.
"""
