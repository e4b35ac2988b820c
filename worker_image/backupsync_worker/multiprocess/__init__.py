"""Multi-process workers (`worker.processes`).

Process 0 is the *leader*, and alone talks to the aggregator. The others are *followers*. They synchronize at
named *points*, which all must reach in the same order.
"""
