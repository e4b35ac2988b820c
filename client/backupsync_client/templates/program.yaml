# backupsync run job.yaml       trains as processes on this machine
# backupsync submit job.yaml    trains as pods on a Kubernetes cluster
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: $name
spec:
  program:
    entrypoint: train:Spirals
    args: {hidden: 64}
  aggregation:
    workers: 2  # N: each step averages this many gradients, like the world size under DDP
    backupWorkers: 1  # b: extra workers, so that no step waits for the b slowest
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
    everyIterations: 100
    storage: 1Gi  # on a cluster, a volume that keeps the checkpoints and the model
