"""Keeps the script's Python state the same in the chief and the workers, or warns that it differs."""
