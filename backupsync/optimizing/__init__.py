"""The optimizer of a manifest, for whoever steps with it: the aggregator, or a worker. It needs torch."""
