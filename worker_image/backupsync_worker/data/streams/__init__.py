"""Reads streams: datasets that can only be iterated, whole or as data shards."""
