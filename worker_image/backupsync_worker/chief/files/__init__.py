"""Protects the chief's files, and remembers where it has saved."""
