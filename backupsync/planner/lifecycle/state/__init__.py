"""The plan under construction, and pure helpers for the status that every other layer uses."""
