"""Where the time of a run goes: how long the ranks wait, for which rank, and why. Pure.

Iterations are analyzed in blocks of up to 20, each of which becomes one `Waiting` line of the trace. The time
lost to a slow rank is hidden if nobody has waited for it, as when a gradient is dropped. A cause is curable
if a new pod may end it.

Throughout, `own` is a late rank's step and `usual` a healthy rank's, `pairs` are a rank's and a fast peer's
steps of the same iterations, and `exponent` is the power of its input's size with which compute time grows.
"""
