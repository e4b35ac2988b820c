"""Starts, places and replaces the shards."""
