"""Fake and real Prometheus servers, and the metrics that they scrape."""
