- when: a worker freezes at minute 1, so that NCCL would time out at minute 11
  series:
    'backupsync_ddp_silent_seconds{@aggregator,rank="1"}': _x3 30+30x20
  at:
    2m: []
    4m:
      - {of: "@job", labels: {rank: "1"}, summary: Worker 1 of team/digits is silent}
- when: the operator restarts the workers within a minute
  series:
    'backupsync_ddp_silent_seconds{@aggregator,rank="1"}': _x3 30 60 stale
  at: {2m: [], 4m: [], 6m: []}
