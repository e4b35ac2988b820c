- when: a lost shard's replacement finds no node
  series:
    'backupsync_shard_parts{@aggregator,state="SingleCopy"}': 0x3 2x56
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
    'backupsync_job_pending_pods{@job,role="shard",waits_for="room"}': 1x60
  at:
    15m: []
    19m:
      - {of: "@job", summary: Part of the model of team/digits has no copy on a second node}
- when: the replacement starts on the node of the other copy
  series:
    'backupsync_shard_parts{@aggregator,state="SingleCopy"}': 2x20 0x40
    'backupsync_shard_parts{@aggregator,state="CopiesOnOneNode"}': 0x20 2x40
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
  at:
    17m:
      - {of: "@job", summary: Part of the model of team/digits has no copy on a second node}
- when: the replacement is filled after ten minutes
  series:
    'backupsync_shard_parts{@aggregator,state="SingleCopy"}': 2x20 0x40
    'backupsync_shard_parts{@aggregator,state="Redundant"}': 1x20 3x40
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
  at: {9m: [], 20m: []}
- when: the job has ended
  series:
    'backupsync_shard_parts{@aggregator,state="SingleCopy"}': 2x60
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': '0x60'
  at: {20m: []}
