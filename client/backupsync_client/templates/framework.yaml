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
    ddp: true  # runs the script as torchrun would, on N + b workers
    resumes: true  # the script loads its own checkpoint, so a lost worker can be replaced
    savesOnSigterm: true  # it also saves when it is stopped, so an eviction loses no step
    # On a cluster, each pod installs these packages when it starts. Pin their versions for a long job.
    requirements: $requirements
  aggregation:
    workers: 2  # N: each step averages the gradients of at least this many workers
    backupWorkers: 1  # b: extra workers, so that up to b late workers can skip their backward pass
  # On a cluster, the working directory of all workers is a ReadWriteMany volume. If the default StorageClass
  # has none, name another class in checkpoint.volumeClaimTemplate, or remove resumes and savesOnSigterm.
