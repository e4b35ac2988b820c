# backupsync run job.yaml       trains as processes on this machine
# backupsync submit job.yaml    trains as pods on a Kubernetes cluster
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata:
  name: $name
spec:
  program:
    script: train.py
    argv: [--out, out]  # the script's own arguments
    chief: true  # one more process runs the script's optimizer, evaluation and saving
    # On a cluster, each pod installs these packages when it starts. Pin their versions for a long job.
    requirements: $requirements
  aggregation:
    workers: 2  # N: each step averages this many gradients, like the world size under DDP
    backupWorkers: 1  # b: extra workers, so that no step waits for the b slowest
    shards: Auto  # on a cluster, splits the parameter server into one shard per worker
  stragglers:
    mode: Observe  # reports a worker that stays slow; Enforce also restarts or replaces it
  checkpoint:
    # On a cluster, the volume for the script's files. A checkpoint with AdamW has 12 bytes per parameter.
    storage: 25Gi  # enough for four checkpoints of 350 M parameters, and the model
