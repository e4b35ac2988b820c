"""The aggregator: a parameter server that averages the first N gradients of each iteration."""
