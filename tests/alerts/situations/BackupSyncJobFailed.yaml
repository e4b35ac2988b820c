- when: it failed ten minutes after the beginning
  interval: 10m
  series:
    'backupsync_job_condition{@job,type="Failed",status="True"}': 0 1x60
    'backupsync_job_completion_timestamp_seconds{@job}': _ 600x60
  at:
    5m: []
    20m:
      - of: '@job'
        summary: team/digits has failed
    6h:
      - of: '@job'
        summary: team/digits has failed
    7h: []
- when: it has succeeded
  series:
    'backupsync_job_condition{@job,type="Succeeded",status="True"}': 1x60
    'backupsync_job_condition{@job,type="Failed",status="True"}': '0x60'
    'backupsync_job_completion_timestamp_seconds{@job}': 600x60
  at: {11m: [], 20m: []}
- when: an operator that starts anew finds a job that failed long ago
  interval: 10m
  series:
    'backupsync_job_condition{@job,type="Failed",status="True"}': _x60 1x10
    'backupsync_job_completion_timestamp_seconds{@job}': _x60 600x10
  at: {10h30m: []}
