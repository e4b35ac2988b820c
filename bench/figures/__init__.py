"""The benchmarks that `make bench` selects with `--figures`."""
