"""Starts, interleaves and times the sides of a comparison, and simulates their machines."""
