"""The Prometheus metrics that all aggregators export, also the one beside rank 0 under another launcher."""
