- when: the ranks are in different collectives
  series:
    'backupsync_ddp_hang_seconds{@aggregator,cause="Mismatch",rank="1"}': _x2 60+30x20
    'backupsync_ddp_hang_seconds{@aggregator,cause="Mismatch",rank="2"}': _x2 60+30x20
  at:
    4m: []
    6m:
      - {of: "@job", labels: {cause: Mismatch}, summary: team/digits hangs (Mismatch)}
- when: rank 0 evaluates for half an hour
  series:
    'backupsync_ddp_hang_seconds{@aggregator,cause="Stuck",rank="0"}': _x2 60+30x60
  at: {6m: [], 30m: []}
- when: that evaluation mostly waits for its data
  series:
    'backupsync_ddp_hang_seconds{@aggregator,cause="DataLoader",rank="0"}': _x2 60+30x60
  at: {6m: [], 30m: []}
- when: a silent worker, which has its own alert, is the cause
  series:
    'backupsync_ddp_hang_seconds{@aggregator,cause="Silent",rank="0"}': _x2 60+30x60
  at: {6m: []}
