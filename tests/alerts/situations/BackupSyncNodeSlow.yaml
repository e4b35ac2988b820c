- when: a node is slow in a BackupSyncJob, and three hours later in an observed job of the same name
  interval: 1m
  evaluation_interval: 1m
  series:
    'backupsync_straggler_info{@job,rank="0",rank_node="node-b",cause="compute"}': 1x10 stale
    'backupsync_ddp_worker_info{@observed,rank="0",rank_node="node-a"}': _x180 1x20 stale
    'backupsync_ddp_worker_info{@observed,rank="1",rank_node="node-b"}': _x180 1x20 stale
    'backupsync_worker_slow{@observed,rank="1",attempt="1",cause="contention"}': _x180 0 1x19 stale
  at:
    184m: []
    185m: &fires
      - {labels: {rank_node: node-b}, summary: Node node-b has been slow in 2 jobs}
    259m: *fires
    261m: []
- when: the two jobs are more than a day apart
  interval: 5m
  evaluation_interval: 25m
  series:
    'backupsync_straggler_info{@job,rank="0",rank_node="node-b",cause="compute"}': 1x2 stale
    'backupsync_straggler_info{namespace="lab",job_name="other",rank="0",rank_node="node-b",cause="push"}': _x292 1x3
  at: {1475m: []}
- when: one DDP job has two slow workers on the node, which its aggregator and the operator both report
  series:
    'backupsync_straggler_info{@job,rank="0",rank_node="node-b",cause="compute"}': 1x30
    'backupsync_straggler_info{@job,rank="1",rank_node="node-b",cause="push"}': 1x30
    'backupsync_ddp_worker_info{@aggregator,rank="0",rank_node="node-b"}': 1x30
    'backupsync_worker_slow{@aggregator,rank="0",attempt="1",cause="compute"}': 1x30
  at: {15m: []}
- when: two jobs are slow on different nodes
  series:
    'backupsync_straggler_info{@job,rank="0",rank_node="node-a",cause="compute"}': 1x30
    'backupsync_ddp_worker_info{@observed,rank="0",rank_node="node-a"}': 1x30
    'backupsync_ddp_worker_info{@observed,rank="1",rank_node="node-b"}': 1x30
    'backupsync_worker_slow{@observed,rank="1",attempt="1",cause="compute"}': 1x30
  at: {15m: []}
- when: the other jobs wait for their data or their CPU limit
  series:
    'backupsync_straggler_info{@job,rank="0",rank_node="node-b",cause="compute"}': 1x30
    'backupsync_straggler_info{namespace="lab",job_name="other",rank="0",rank_node="node-b",cause="throttling"}': 1x30
    'backupsync_ddp_worker_info{@observed,rank="1",rank_node="node-b"}': 1x30
    'backupsync_worker_slow{@observed,rank="1",attempt="1",cause="data"}': 1x30
  at: {15m: []}
