"""Counts failures, and replaces the workers that have failed."""
