"""The Kubernetes operator: reconciles each `BackupSyncJob` into pods, as `backupsync.lifecycle` plans them.

Start with `controller.reconciler`. It reads the informer cache in `k8s` and the step times from `prometheus`,
writes the job's `status`, and creates the objects that `render` builds. `app` wires everything together.
"""
