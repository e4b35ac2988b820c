- when: the ranks are in different collectives
  series:
    'backupsync_ddp_hang_seconds{@aggregator,cause="Mismatch",rank="1"}': _x2 60+30x20
    'backupsync_ddp_hang_seconds{@aggregator,cause="Mismatch",rank="2"}': _x2 60+30x20
  at:
    4m: []
    6m:
      - of: "@job"
        labels: {cause: Mismatch}
        summary: team/digits hangs (Mismatch)
        description: >-
          The ranks of this DDP job have waited for five minutes for a rank that is unlikely to come.
          `backupsync explain`, or rank 0's log in an observed job, names the line.
- when: a rank of an observed job is frozen, and a BackupSyncJob has the same name
  series:
    'backupsync_ddp_hang_seconds{@observed,cause="Unresponsive",rank="3"}': _x2 60+30x20
    'backupsync_ddp_missing_rank_info{@observed,rank="3",rank_node="node-b"}': _x2 1x20
    'backupsync_ddp_missing_rank_info{@aggregator,rank="0",rank_node="node-a"}': _x2 1x20
  at:
    6m:
      - labels: {namespace: team, job_name: JobSet/digits, cause: Unresponsive}
        summary: team/JobSet/digits hangs (Unresponsive)
        description: >-
          The ranks of this DDP job have waited for five minutes for a rank that is unlikely to come.
          Rank 3 on node-b is missing. `backupsync explain`, or rank 0's log in an observed job, names the line.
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
