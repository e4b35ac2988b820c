- when: somebody is slow, and nothing is left
  series:
    'backupsync_job_stragglers{@job,pod="operator-a"}': 1x60
    'backupsync_straggler_budget_remaining{@job,pod="operator-a"}': 1x10 0x50
  at:
    4m: []
    12m:
      - of: '@job'
        summary: team/digits has stragglers and no remediation budget left
        description: >-
          1 workers are persistently slow, but the remediation budget for the sliding window is used up. Replacing
          workers does not fix whatever slows them down.
- when: nothing is left, and nobody needs it
  series:
    'backupsync_job_stragglers{@job,pod="operator-a"}': '0x60'
    'backupsync_straggler_budget_remaining{@job,pod="operator-a"}': '0x60'
  at: {20m: []}
- when: somebody is slow, and one remedy is left
  series:
    'backupsync_job_stragglers{@job,pod="operator-a"}': 1x60
    'backupsync_straggler_budget_remaining{@job,pod="operator-a"}': 1x60
  at: {20m: []}
- when: the last remedy helped within three minutes
  series:
    'backupsync_job_stragglers{@job,pod="operator-a"}': 1x16 0x44
    'backupsync_straggler_budget_remaining{@job,pod="operator-a"}': 1x10 0x50
  at: {7m: [], 12m: [], 20m: []}
