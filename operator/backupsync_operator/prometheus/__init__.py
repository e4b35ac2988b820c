"""Reads the workers' step times from Prometheus, for straggler detection."""
