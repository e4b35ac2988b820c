- when: the pod answers no more
  series:
    'backupsync_job_condition{@job,type="Accepted",status="True"}': 1x60
    'backupsync_job_condition{@job,type="Suspended",status="True"}': '0x60'
    'up{@aggregator}': 1x10 0x50
  at:
    9m: []
    14m: []
    16m:
      - of: '@job'
        summary: team/digits has no aggregator that Prometheus can scrape
- when: there was never a pod
  series:
    'backupsync_job_condition{@job,type="Accepted",status="True"}': 1x60
  at:
    6m: []
    11m:
      - of: '@job'
        summary: team/digits has no aggregator that Prometheus can scrape
- when: the job is suspended
  series:
    'backupsync_job_condition{@job,type="Accepted",status="True"}': 1x60
    'backupsync_job_condition{@job,type="Suspended",status="True"}': 1x60
  at: {20m: []}
- when: the job has succeeded
  series:
    'backupsync_job_condition{@job,type="Accepted",status="True"}': 1x60
    'backupsync_job_condition{@job,type="Succeeded",status="True"}': 1x60
  at: {20m: []}
- when: another epoch took over within three minutes
  series:
    'backupsync_job_condition{@job,type="Accepted",status="True"}': 1x60
    'up{@aggregator}': 1x10 0x6 _x44
    'up{namespace="team",job_name="digits",pod="digits-aggregator-2",role="aggregator"}': _x16 1x44
  at: {8m: [], 13m: [], 20m: []}
- when: the pod is gone, and the job is neither suspended nor ended
  series:
    'backupsync_job_condition{@job,type="Accepted",status="True"}': 1x60
    'backupsync_job_condition{@job,type="Suspended",status="False"}': 1x60
    'backupsync_job_condition{@job,type="Succeeded",status="False"}': 1x60
    'backupsync_job_condition{@job,type="Failed",status="False"}': 1x60
  at:
    6m: []
    11m:
      - of: '@job'
        summary: team/digits has no aggregator that Prometheus can scrape
- when: the manifest was refused, so there never was to be a pod
  series:
    'backupsync_job_condition{@job,type="Accepted",status="True"}': '0x60'
    'backupsync_job_condition{@job,type="Accepted",status="False"}': 1x60
  at: {20m: []}
- when: the job waits for a node
  series:
    'backupsync_job_condition{@job,type="Accepted",status="True"}': 1x60
    'backupsync_job_pending_pods{@job,role="aggregator",waits_for="room"}': 1x60
    'backupsync_job_pending_pods{@job,role="worker",waits_for="room"}': 6x60
  at: {20m: []}
- when: only a worker waits for a node
  series:
    'backupsync_job_condition{@job,type="Accepted",status="True"}': 1x60
    'backupsync_job_pending_pods{@job,role="worker",waits_for="room"}': 1x60
  at:
    11m:
      - of: '@job'
        summary: team/digits has no aggregator that Prometheus can scrape
