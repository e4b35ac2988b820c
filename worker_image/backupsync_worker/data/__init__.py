"""Data loading: mini-batches as a function of seed and ticket.

A *stream* is an `IterableDataset`, and a *pass* is one epoch of it. A *snapshot* is a stream's saved
`state_dict`, from which another reader can continue. A *reader* reads the examples for a *task*, in the
worker or in a *loader process*. A *block* is a run of a map-style dataset's examples that are read under one
seed. With local steps, a ticket covers one mini-batch for each step.
"""
