"""Matplotlib plots of run reports, backup advice and simulation results."""
