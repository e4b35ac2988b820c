"""Traces and explanations of jobs that have never run."""
