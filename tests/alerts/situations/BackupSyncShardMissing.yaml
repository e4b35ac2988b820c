- when: a shard is lost, and its replacement never connects to the next aggregator
  series:
    'backupsync_shard_state{@aggregator,shard="0",state="Lost"}': 0x4 stale
    'backupsync_shard_state{@aggregator,shard="1",state="Lost"}': 0x2 1x1 stale
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 0x2 1x1 stale
    'backupsync_shard_state{@job,pod="digits-aggregator-2",shard="0",state="Waiting"}': _x5 1x55
    'backupsync_shard_state{@job,pod="digits-aggregator-2",shard="1",state="Missing"}': _x5 1x55
    'backupsync_aggregator_phase{@job,pod="digits-aggregator-2",phase="Joining"}': _x5 1x55
  at:
    10m: []
    12m:
      - {of: "@job", labels: {shard: "1"}, summary: Shard 1 of team/digits is missing}
- when: the shard connects after five minutes
  series:
    'backupsync_shard_state{@aggregator,shard="1",state="Missing"}': 1x10 0x50
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 1x60
  at: {12m: []}
- when: the shard waits for a node
  series:
    'backupsync_shard_state{@aggregator,shard="1",state="Missing"}': 1x60
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 1x60
    'backupsync_job_pending_pods{@job,role="shard",waits_for="room"}': 1x60
  at: {20m: []}
- when: the job was suspended before the shard connected
  series:
    'backupsync_shard_state{@aggregator,shard="1",state="Missing"}': 1x60
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': '0x60'
  at: {20m: []}
- when: a mirror has taken over, which has its own alert
  series:
    'backupsync_shard_state{@aggregator,shard="1",state="Lost"}': 1x60
    'backupsync_shard_parts{@aggregator,state="SingleCopy"}': 2x60
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
  at: {20m: []}
