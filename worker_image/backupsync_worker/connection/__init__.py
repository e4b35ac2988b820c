"""The worker's connection to the aggregator: handshake, transport, reconnection and heartbeats.

Tensors arrive in chunks, in three *sections*: "moving" is sent with every update, "frozen" once, and "ema"
for an evaluation. A *sender* is the aggregator or a shard. Whatever sends a message may raise ConnectionLost.
"""
