"""Streams: their saved states, and the workers that catch up with them."""
