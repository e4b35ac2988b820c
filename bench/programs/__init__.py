"""The models and scripts that the benchmarks train."""
