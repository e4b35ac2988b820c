"""The Kubernetes operator: reconciles each `BackupSyncJob` into pods, as `backupsync.planner` plans them.

Start with `controller.reconciler`. It reads the informer cache in `k8s` and the step times from `prometheus`,
writes the job's `status`, and creates the objects that `render` builds. `app` wires everything together.

These names mean the same throughout the package:

- `resource` is a job as the API server stores it, and `key` is its namespace and name.
- `memory` is the planner's state, which one reconcile leaves for the next in `status.memory`.
- `record` is what this process caches about a job. A new leader rebuilds it from the status.
- `context` has the inputs for rendering a job's objects.
- A rejection is the API server's refusal to create an object.

A coroutine that sends requests may raise `ApiError`, after which the workqueue retries the job.
"""
