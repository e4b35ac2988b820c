- when: nobody holds the Lease
  series:
    'backupsync_operator_active{@operator}': 1x10 0x50
  at:
    4m: []
    9m: []
    12m:
      - labels: {namespace: system}
        summary: No BackupSync operator is active in system
- when: its pods are gone
  series:
    'backupsync_operator_active{@operator}': 1x10 stale
  at:
    12m:
      - labels: {namespace: system}
        summary: No BackupSync operator is active in system
- when: it was never seen
  series:
    'up{@operator}': '0x60'
  at:
    4m: []
    6m:
      - summary: 'No BackupSync operator is active '
- when: the standby took over
  series:
    'backupsync_operator_active{@operator}': 1x10 stale
    'backupsync_operator_active{namespace="system",pod="operator-b"}': 0x12 1x48
  at: {6m: [], 12m: [], 20m: []}
- when: one of two installations is down
  series:
    'backupsync_operator_active{@operator}': 1x10 0x50
    'backupsync_operator_active{namespace="other",pod="operator-z"}': 1x60
  at:
    12m:
      - labels: {namespace: system}
        summary: No BackupSync operator is active in system
- when: it was uninstalled long ago, and the rules were left behind
  interval: 1m
  series:
    'backupsync_operator_active{@operator}': 1x10 stale
    'up{@operator}': 1x10 stale
  at:
    5h:
      - labels: {namespace: system}
        summary: No BackupSync operator is active in system
    7h:
      - summary: 'No BackupSync operator is active '
