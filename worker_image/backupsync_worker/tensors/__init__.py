"""The user's model as flat tensors, and the computation of its gradient. No sockets.

A *section* is a flat array of bytes from the aggregator. The "frozen" section is sent once, and the "moving"
section, with all other tensors, is sent with every update. The *schema* lists each tensor's name, dtype,
shape and role, and a *slot* is a tensor's place in a section or in the gradient. A gradient is *absent* for a
trainable parameter that backward has not reached.
"""
