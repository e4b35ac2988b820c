"""Turns what a job has measured into findings, metrics and advice."""
