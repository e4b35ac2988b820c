"""The training step: waiting for work, running backward, sending the gradient and evaluating.

An *assignment* is the aggregator's request for one gradient, and a *task* computes it. A *step* is one of its
micro-batches. A task is *abandoned* when its gradient is no longer needed, which is never an error.
"""
