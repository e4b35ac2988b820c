"""Divides each global batch among the ranks by their speed.

The script multiplies each loss by `loader.weight`, which makes up for the unequal batch sizes.
"""
