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
    shards: Auto  # on a cluster, splits the parameter server into one shard per worker
    adaptiveWait: true  # also uses the backup's gradient if it is only just late
    overlapForward: true  # starts the forward pass while parameters are still arriving
  training:
    iterations: 400
    batchSize: 32  # per worker
    seed: 1
    optimizer: {name: Adam, lr: 0.01}
    evaluation: {everyIterations: 100}
  stragglers:
    mode: Observe  # reports a worker that stays slow; Enforce also restarts or replaces it
  checkpoint:
    path: out
    everySeconds: 300  # a crash loses about this much training
    # On a cluster, the volume for the checkpoints and the model. AdamW needs 75 bytes per parameter.
    storage: 25Gi  # enough for 350 M parameters
