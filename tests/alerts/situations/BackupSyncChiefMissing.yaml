- when: the chief is lost, and its replacement never connects to the next aggregator
  series:
    'backupsync_chief_state{@aggregator,state="Lost"}': 0x2 1x1 stale
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': 1x4 stale
    'backupsync_chief_state{@job,pod="digits-aggregator-2",state="Missing"}': _x5 1x75
    'backupsync_aggregator_phase{@job,pod="digits-aggregator-2",phase="Joining"}': _x5 1x75
  at:
    30m: []
    33m:
      - {of: "@job", summary: team/digits is waiting for its chief}
- when: the script evaluates for twenty minutes before its first step
  series:
    'backupsync_chief_state{@aggregator,state="Missing"}': 1x40 0x40
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 1x80
  at: {19m: [], 35m: []}
- when: the chief waits for a node
  series:
    'backupsync_chief_state{@aggregator,state="Missing"}': 1x80
    'backupsync_aggregator_phase{@aggregator,phase="Joining"}': 1x80
    'backupsync_job_pending_pods{@job,role="chief",waits_for="room"}': 1x80
  at: {35m: []}
- when: the chief has left a suspended job
  series:
    'backupsync_chief_state{@aggregator,state="Lost"}': 1x80
    'backupsync_aggregator_phase{@aggregator,phase="Training"}': '0x80'
  at: {35m: []}
