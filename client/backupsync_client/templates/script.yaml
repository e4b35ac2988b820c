# backupsync run job.yaml       trains as processes on this machine
# backupsync submit job.yaml    uploads train.py, and trains as pods on a Kubernetes cluster
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: $name
spec:
  program:
    script: train.py  # without `ddp: true`, the script must call join()
    argv: [--hidden, "64"]  # the script's own arguments
  aggregation:
    workers: 2  # N: each iteration waits for this many gradients
    backupWorkers: 1  # b: extra workers, so that it need not wait for the b slowest
    adaptiveWait: true  # also uses the backup's gradient if it is only just late
  training:
    iterations: 400
    batchSize: 32  # per worker
    seed: 1
    optimizer: {name: Adam, lr: 0.01}
    evaluation: {everyIterations: 100}
  checkpoint:
    path: out
