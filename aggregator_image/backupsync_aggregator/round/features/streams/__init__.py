"""Streams: their saved states, their data shards, and the workers that catch up with them."""
