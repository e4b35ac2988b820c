- when: the manifest cannot be run
  series:
    'backupsync_job_condition{@job,type="Accepted",status="False"}': 1x60
    'backupsync_job_condition{@job,type="Accepted",status="True"}': '0x60'
  at:
    4m: []
    6m:
      - of: '@job'
        summary: team/digits is not accepted
- when: it is mended at once
  series:
    'backupsync_job_condition{@job,type="Accepted",status="False"}': 1x4 0x56
  at: {3m: [], 10m: []}
- when: the job has ended
  series:
    'backupsync_job_condition{@job,type="Accepted",status="False"}': 1x60
    'backupsync_job_condition{@job,type="Failed",status="True"}': 1x60
  at: {20m: []}
