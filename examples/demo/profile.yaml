# Every step takes 100 ms × Gumbel(0.954, 0.1115), the tail of a production trace. The first machine of rank 5 takes
# 2.36 times that; a replacement gets another machine.
seed: 7
stepSeconds: 0.1
rules:
  - {kind: Gumbel, loc: 0.954, scale: 0.1115}
  - {kind: Persistent, factor: 2.36, ranks: [5], attempts: [1]}
