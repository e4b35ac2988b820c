"""The wire protocol between workers and the aggregator: messages, framing and tensor layout. No sockets.

A ticket identifies a mini-batch. A shard holds a part of the parameters, whereas a data shard is a part of a
stream. A section is a flat array: `moving` has the trainable tensors and the buffers, `frozen` the frozen
parameters, and `ema` the parameters' moving average. A route is ZeroMQ's identity of a connection.
"""
