"""A worker of several processes (`worker.processes`): the first leads, and speaks for all."""
