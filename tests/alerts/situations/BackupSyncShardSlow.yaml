- when: one of two shards stays slow
  series:
    'backupsync_shard_slow{@aggregator,shard="0"}': '0x60'
    'backupsync_shard_slow{@aggregator,shard="1"}': 0x4 1x56
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
  at:
    10m: []
    13m:
      - {of: "@job", labels: {shard: "1"}, summary: Shard 1 of team/digits is slow}
- when: the operator moves it after five minutes
  series:
    'backupsync_shard_slow{@aggregator,shard="1"}': 1x10 0x50
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x60
  at: {12m: []}
