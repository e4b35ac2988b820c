# Two workers are always twice as slow, as with two generations of GPUs.
stepSeconds: 0.1
rules:
  - {kind: Persistent, factor: 2, ranks: [0, 1]}
