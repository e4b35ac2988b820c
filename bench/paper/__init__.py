"""The claims of Chen et al. and the questions of their reviewers, tried in virtual time: `make paper`."""
