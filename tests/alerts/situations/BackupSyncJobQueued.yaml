- when: all pods wait for a node
  series:
    'backupsync_job_pending_pods{@job,role="aggregator",waits_for="room"}': 1x60
    'backupsync_job_pending_pods{@job,role="worker",waits_for="room"}': 6x60
    'backupsync_job_condition{@job,type="Ready",status="True"}': '0x60'
  at:
    10m: []
    16m:
      - of: '@job'
        summary: team/digits is waiting for cluster capacity
        description: >-
          For 15 minutes, 7 pods that the job needs have been waiting for a node, a queue or a quota. The job starts
          when capacity is available, or fails after runPolicy.pendingDeadlineSeconds.
- when: it trains, and only a spare worker waits
  series:
    'backupsync_job_pending_pods{@job,role="worker",waits_for="room"}': 1x60
    'backupsync_job_condition{@job,type="Ready",status="True"}': 1x60
  at: {20m: []}
- when: an image is pulled
  series:
    'backupsync_job_pending_pods{@job,role="worker",waits_for="other"}': 6x60
    'backupsync_job_condition{@job,type="Ready",status="True"}': '0x60'
  at: {20m: []}
- when: the autoscaler brings a node within ten minutes
  series:
    'backupsync_job_pending_pods{@job,role="worker",waits_for="room"}': 6x20 _x40
    'backupsync_job_condition{@job,type="Ready",status="True"}': 0x24 1x36
  at: {9m: [], 20m: []}
