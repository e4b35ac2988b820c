# Made by `python charts/crd.py` from backupsync/spec and charts/crd-frame.yaml; do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: backupsyncjobs.backupsync.dev
spec:
  group: backupsync.dev
  scope: Namespaced
  names:
    kind: BackupSyncJob
    listKind: BackupSyncJobList
    plural: backupsyncjobs
    singular: backupsyncjob
    shortNames:
    - bsj
    categories:
    - all
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
      scale:
        specReplicasPath: .spec.aggregation.workers
        statusReplicasPath: .status.replicas
        labelSelectorPath: .status.selector
    additionalPrinterColumns:
    - name: State
      type: string
      description: Pending, Queued, Running, Suspended, Succeeded or Failed.
      jsonPath: .status.state
    - name: Ready
      type: string
      description: Whether enough workers are live to train, or the job has succeeded.
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Workers
      type: string
      description: Live workers out of desired workers.
      jsonPath: .status.workers.ready
    - name: Iteration
      type: integer
      description: Number of updates applied so far.
      jsonPath: .status.progress.iteration
    - name: Rate
      type: string
      description: Iterations per second.
      jsonPath: .status.progress.rate
    - name: Remaining
      type: string
      description: Estimated time until training ends.
      jsonPath: .status.progress.remaining
    - name: Slow
      type: integer
      description: Number of workers that are persistently slow.
      jsonPath: .status.slow
    - name: Age
      type: date
      description: Time since the job was created.
      jsonPath: .metadata.creationTimestamp
    - name: Message
      type: string
      description: Explanation of the job's state.
      jsonPath: .status.message
      priority: 1
    schema:
      openAPIV3Schema:
        description: A training job with N workers and b backup workers.
        type: object
        x-kubernetes-validations:
        - rule: self.metadata.name.size() <= 45
          message: >-
            metadata.name must have at most 45 characters, so that the job's pod names fit into 63
          fieldPath: .metadata.name
        - rule: self.metadata.name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$')
          message: metadata.name must consist of lower-case letters, digits and dashes
          fieldPath: .metadata.name
        - rule: self.metadata.name.matches('^[a-z]') || has(self.status)
          message: >-
            metadata.name must begin with a letter, because the job's Service is named after it
          fieldPath: .metadata.name
        - rule: >-
            !has(self.spec.program.chief) || !self.spec.program.chief || has(self.status)
          message: >-
            jobs with a chief are no longer supported. Make the script a torchrun script, with program.ddp:
            true, or let it call backupsync.join(), with its optimizer in spec.training. Remove program.chief
            and spec.chief from any manifest. CHANGELOG.md has the steps for each kind of script
          fieldPath: .spec.program.chief
        - rule: '!has(self.spec.chief) || has(self.status)'
          message: >-
            jobs with a chief are no longer supported. Make the script a torchrun script, with program.ddp:
            true, or let it call backupsync.join(), with its optimizer in spec.training. Remove program.chief
            and spec.chief from any manifest. CHANGELOG.md has the steps for each kind of script
          fieldPath: .spec.chief
        - rule: >-
            !has(self.spec.program.chief) || !self.spec.program.chief || (has(oldSelf.spec.program.chief)
            && oldSelf.spec.program.chief)
          message: >-
            jobs with a chief are no longer supported. Make the script a torchrun script, with program.ddp:
            true, or let it call backupsync.join(), with its optimizer in spec.training. Remove program.chief
            and spec.chief from any manifest. CHANGELOG.md has the steps for each kind of script
          fieldPath: .spec.program.chief
        - rule: '!has(self.spec.chief) || has(oldSelf.spec.chief)'
          message: >-
            jobs with a chief are no longer supported. Make the script a torchrun script, with program.ddp:
            true, or let it call backupsync.join(), with its optimizer in spec.training. Remove program.chief
            and spec.chief from any manifest. CHANGELOG.md has the steps for each kind of script
          fieldPath: .spec.chief
        - rule: >-
            self.spec.program == oldSelf.spec.program || (has(self.status) && !has(self.status.startTime)
            && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Accepted' &&
            c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            program cannot be changed once the job exists. To continue with the change, run `backupsync
            submit FILE --resume` when the job is suspended or has ended. Or note its metadata.uid, delete
            it, and create it again with that UID in checkpoint.resumeFrom; if that field is already set,
            keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.program
        - rule: >-
            (has(self.spec.training) == has(oldSelf.spec.training) && (!has(self.spec.training) || self.spec.training
            == oldSelf.spec.training)) || (has(self.status) && !has(self.status.startTime) && has(self.status.conditions)
            && self.status.conditions.exists(c, c.type == 'Accepted' && c.status == 'False' && c.reason
            != 'ManagedBy'))
          message: >-
            training cannot be changed once the job exists. To continue with the change, run `backupsync
            submit FILE --resume` when the job is suspended or has ended. Or note its metadata.uid, delete
            it, and create it again with that UID in checkpoint.resumeFrom; if that field is already set,
            keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.training
        - rule: >-
            (has(self.spec.checkpoint.path) == has(oldSelf.spec.checkpoint.path) && (!has(self.spec.checkpoint.path)
            || self.spec.checkpoint.path == oldSelf.spec.checkpoint.path) && has(self.spec.checkpoint.from)
            == has(oldSelf.spec.checkpoint.from) && (!has(self.spec.checkpoint.from) || self.spec.checkpoint.from
            == oldSelf.spec.checkpoint.from) && has(self.spec.checkpoint.resumeFrom) == has(oldSelf.spec.checkpoint.resumeFrom)
            && (!has(self.spec.checkpoint.resumeFrom) || self.spec.checkpoint.resumeFrom == oldSelf.spec.checkpoint.resumeFrom)
            && has(self.spec.checkpoint.resumeIteration) == has(oldSelf.spec.checkpoint.resumeIteration)
            && (!has(self.spec.checkpoint.resumeIteration) || self.spec.checkpoint.resumeIteration ==
            oldSelf.spec.checkpoint.resumeIteration) && has(self.spec.checkpoint.changedData) == has(oldSelf.spec.checkpoint.changedData)
            && (!has(self.spec.checkpoint.changedData) || self.spec.checkpoint.changedData == oldSelf.spec.checkpoint.changedData)
            && self.spec.checkpoint.keep == oldSelf.spec.checkpoint.keep && has(self.spec.checkpoint.keepEverySeconds)
            == has(oldSelf.spec.checkpoint.keepEverySeconds) && (!has(self.spec.checkpoint.keepEverySeconds)
            || self.spec.checkpoint.keepEverySeconds == oldSelf.spec.checkpoint.keepEverySeconds) && has(self.spec.checkpoint.best)
            == has(oldSelf.spec.checkpoint.best) && (!has(self.spec.checkpoint.best) || self.spec.checkpoint.best
            == oldSelf.spec.checkpoint.best) && self.spec.checkpoint.retention == oldSelf.spec.checkpoint.retention
            && has(self.spec.checkpoint.volumeClaimTemplate) == has(oldSelf.spec.checkpoint.volumeClaimTemplate)
            && (!has(self.spec.checkpoint.volumeClaimTemplate) || self.spec.checkpoint.volumeClaimTemplate
            == oldSelf.spec.checkpoint.volumeClaimTemplate) && has(self.spec.checkpoint.runDirectory)
            == has(oldSelf.spec.checkpoint.runDirectory) && (!has(self.spec.checkpoint.runDirectory) ||
            self.spec.checkpoint.runDirectory == oldSelf.spec.checkpoint.runDirectory)) || (has(self.status)
            && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            checkpoint cannot be changed once the job exists, except for checkpoint.everySeconds, checkpoint.everyIterations
            and a larger checkpoint.storage. To continue with the change, run `backupsync submit FILE
            --resume` when the job is suspended or has ended. Or note its metadata.uid, delete it, and
            create it again with that UID in checkpoint.resumeFrom; if that field is already set, keep
            its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.checkpoint
        - rule: >-
            !has(oldSelf.spec.checkpoint.storage) || (has(self.spec.checkpoint.storage) && !quantity(self.spec.checkpoint.storage).isLessThan(quantity(oldSelf.spec.checkpoint.storage)))
            || (has(self.status) && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            checkpoint.storage can only grow, because Kubernetes cannot shrink a volume
          fieldPath: .spec.checkpoint.storage
        - rule: >-
            !has(self.spec.checkpoint.storage) || (has(oldSelf.spec.checkpoint.storage) ? oldSelf.spec.checkpoint.storage
            : has(self.status) && has(self.status.defaults) && has(self.status.defaults.checkpoint__dot__storage)
            ? self.status.defaults.checkpoint__dot__storage : '') != '' || !has(self.status) || !has(self.status.startTime)
            || (oldSelf.spec.runPolicy.suspend && (!has(self.status) || !has(self.status.startTime) ||
            (has(self.status.state) && self.status.state == 'Suspended'))) || (has(self.status) && !has(self.status.startTime)
            && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Accepted' &&
            c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            checkpoint.storage can be added to a job without a volume only while the job is suspended:
            set runPolicy.suspend to true, and wait until the job's state is Suspended
          fieldPath: .spec.checkpoint.storage
        - rule: >-
            self.spec.security == oldSelf.spec.security || (has(self.status) && !has(self.status.startTime)
            && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Accepted' &&
            c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            security cannot be changed once the job exists. To continue with the change, run `backupsync
            submit FILE --resume` when the job is suspended or has ended. Or note its metadata.uid, delete
            it, and create it again with that UID in checkpoint.resumeFrom; if that field is already set,
            keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.security
        - rule: >-
            self.spec.aggregation.mode == oldSelf.spec.aggregation.mode || (has(self.status) && !has(self.status.startTime)
            && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Accepted' &&
            c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.mode cannot be changed once the job exists. To continue with the change, run `backupsync
            submit FILE --resume` when the job is suspended or has ended. Or note its metadata.uid, delete
            it, and create it again with that UID in checkpoint.resumeFrom; if that field is already set,
            keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.mode
        - rule: >-
            (self.spec.aggregation.belowQuorum.deadlineSeconds == oldSelf.spec.aggregation.belowQuorum.deadlineSeconds
            && self.spec.aggregation.belowQuorum.minimum == oldSelf.spec.aggregation.belowQuorum.minimum)
            || (has(self.status) && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.belowQuorum cannot be changed once the job exists, except for its policy. To continue
            with the change, run `backupsync submit FILE --resume` when the job is suspended or has ended.
            Or note its metadata.uid, delete it, and create it again with that UID in checkpoint.resumeFrom;
            if that field is already set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.belowQuorum
        - rule: >-
            (has(self.spec.aggregation.belowQuorum.policy) ? self.spec.aggregation.belowQuorum.policy
            : has(self.status) && has(self.status.defaults) && has(self.status.defaults.aggregation__dot__belowQuorum__dot__policy)
            ? self.status.defaults.aggregation__dot__belowQuorum__dot__policy : 'Wait') == (has(oldSelf.spec.aggregation.belowQuorum.policy)
            ? oldSelf.spec.aggregation.belowQuorum.policy : has(self.status) && has(self.status.defaults)
            && has(self.status.defaults.aggregation__dot__belowQuorum__dot__policy) ? self.status.defaults.aggregation__dot__belowQuorum__dot__policy
            : 'Wait') || (oldSelf.spec.runPolicy.suspend && (!has(self.status) || !has(self.status.startTime)
            || (has(self.status.state) && self.status.state == 'Suspended'))) || (has(self.status) &&
            !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.belowQuorum.policy can be changed only while the job is suspended: set runPolicy.suspend
            to true, and wait until the job's state is Suspended
          fieldPath: .spec.aggregation.belowQuorum.policy
        - rule: >-
            (has(self.spec.aggregation.droppedBatches) ? self.spec.aggregation.droppedBatches : has(self.status)
            && has(self.status.defaults) && has(self.status.defaults.aggregation__dot__droppedBatches)
            ? self.status.defaults.aggregation__dot__droppedBatches : '') == (has(oldSelf.spec.aggregation.droppedBatches)
            ? oldSelf.spec.aggregation.droppedBatches : has(self.status) && has(self.status.defaults)
            && has(self.status.defaults.aggregation__dot__droppedBatches) ? self.status.defaults.aggregation__dot__droppedBatches
            : '') || (oldSelf.spec.runPolicy.suspend && (!has(self.status) || !has(self.status.startTime)
            || (has(self.status.state) && self.status.state == 'Suspended'))) || (has(self.status) &&
            !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.droppedBatches can be changed only while the job is suspended: set runPolicy.suspend
            to true, and wait until the job's state is Suspended
          fieldPath: .spec.aggregation.droppedBatches
        - rule: >-
            (has(self.spec.aggregation.choose) ? self.spec.aggregation.choose : 'Never') == (has(oldSelf.spec.aggregation.choose)
            ? oldSelf.spec.aggregation.choose : 'Never') || (has(self.status) && !has(self.status.startTime)
            && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Accepted' &&
            c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.choose cannot be changed once the job exists. To continue with the change, run
            `backupsync submit FILE --resume` when the job is suspended or has ended. Or note its metadata.uid,
            delete it, and create it again with that UID in checkpoint.resumeFrom; if that field is already
            set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.choose
        - rule: >-
            (has(self.spec.aggregation.skipPolicy) ? self.spec.aggregation.skipPolicy : 'Throughput')
            == (has(oldSelf.spec.aggregation.skipPolicy) ? oldSelf.spec.aggregation.skipPolicy : 'Throughput')
            || (has(self.status) && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.skipPolicy cannot be changed once the job exists. To continue with the change,
            run `backupsync submit FILE --resume` when the job is suspended or has ended. Or note its
            metadata.uid, delete it, and create it again with that UID in checkpoint.resumeFrom; if that
            field is already set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.skipPolicy
        - rule: >-
            self.spec.aggregation.maxRequeues == oldSelf.spec.aggregation.maxRequeues || (has(self.status)
            && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.maxRequeues cannot be changed once the job exists. To continue with the change,
            run `backupsync submit FILE --resume` when the job is suspended or has ended. Or note its
            metadata.uid, delete it, and create it again with that UID in checkpoint.resumeFrom; if that
            field is already set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.maxRequeues
        - rule: >-
            self.spec.aggregation.abandonLate == oldSelf.spec.aggregation.abandonLate || (has(self.status)
            && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.abandonLate cannot be changed once the job exists. To continue with the change,
            run `backupsync submit FILE --resume` when the job is suspended or has ended. Or note its
            metadata.uid, delete it, and create it again with that UID in checkpoint.resumeFrom; if that
            field is already set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.abandonLate
        - rule: >-
            self.spec.aggregation.nonFiniteLimit == oldSelf.spec.aggregation.nonFiniteLimit || (has(self.status)
            && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.nonFiniteLimit cannot be changed once the job exists. To continue with the change,
            run `backupsync submit FILE --resume` when the job is suspended or has ended. Or note its
            metadata.uid, delete it, and create it again with that UID in checkpoint.resumeFrom; if that
            field is already set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.nonFiniteLimit
        - rule: >-
            self.spec.aggregation.wire == oldSelf.spec.aggregation.wire || (has(self.status) && !has(self.status.startTime)
            && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Accepted' &&
            c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.wire cannot be changed once the job exists. To continue with the change, run `backupsync
            submit FILE --resume` when the job is suspended or has ended. Or note its metadata.uid, delete
            it, and create it again with that UID in checkpoint.resumeFrom; if that field is already set,
            keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.wire
        - rule: >-
            (has(self.spec.aggregation.maxStaleness) == has(oldSelf.spec.aggregation.maxStaleness) &&
            (!has(self.spec.aggregation.maxStaleness) || self.spec.aggregation.maxStaleness == oldSelf.spec.aggregation.maxStaleness))
            || (has(self.status) && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.maxStaleness cannot be changed once the job exists. To continue with the change,
            run `backupsync submit FILE --resume` when the job is suspended or has ended. Or note its
            metadata.uid, delete it, and create it again with that UID in checkpoint.resumeFrom; if that
            field is already set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.maxStaleness
        - rule: >-
            (has(self.spec.aggregation.localSteps) == has(oldSelf.spec.aggregation.localSteps) && (!has(self.spec.aggregation.localSteps)
            || self.spec.aggregation.localSteps == oldSelf.spec.aggregation.localSteps)) || (has(self.status)
            && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.localSteps cannot be changed once the job exists. To continue with the change,
            run `backupsync submit FILE --resume` when the job is suspended or has ended. Or note its
            metadata.uid, delete it, and create it again with that UID in checkpoint.resumeFrom; if that
            field is already set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.localSteps
        - rule: >-
            (has(self.spec.aggregation.localState) == has(oldSelf.spec.aggregation.localState) && (!has(self.spec.aggregation.localState)
            || self.spec.aggregation.localState == oldSelf.spec.aggregation.localState)) || (has(self.status)
            && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.localState cannot be changed once the job exists. To continue with the change,
            run `backupsync submit FILE --resume` when the job is suspended or has ended. Or note its
            metadata.uid, delete it, and create it again with that UID in checkpoint.resumeFrom; if that
            field is already set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.localState
        - rule: >-
            (has(self.spec.aggregation.outerOptimizer) == has(oldSelf.spec.aggregation.outerOptimizer)
            && (!has(self.spec.aggregation.outerOptimizer) || self.spec.aggregation.outerOptimizer ==
            oldSelf.spec.aggregation.outerOptimizer)) || (has(self.status) && !has(self.status.startTime)
            && has(self.status.conditions) && self.status.conditions.exists(c, c.type == 'Accepted' &&
            c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.outerOptimizer cannot be changed once the job exists. To continue with the change,
            run `backupsync submit FILE --resume` when the job is suspended or has ended. Or note its
            metadata.uid, delete it, and create it again with that UID in checkpoint.resumeFrom; if that
            field is already set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.aggregation.outerOptimizer
        - rule: >-
            (has(self.spec.runPolicy.managedBy) == has(oldSelf.spec.runPolicy.managedBy) && (!has(self.spec.runPolicy.managedBy)
            || self.spec.runPolicy.managedBy == oldSelf.spec.runPolicy.managedBy)) || (has(self.status)
            && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            runPolicy.managedBy cannot be changed once the job exists. To continue with the change, run
            `backupsync submit FILE --resume` when the job is suspended or has ended. Or note its metadata.uid,
            delete it, and create it again with that UID in checkpoint.resumeFrom; if that field is already
            set, keep its value. Otherwise a new job starts at iteration 0
          fieldPath: .spec.runPolicy.managedBy
        - rule: >-
            self.spec.worker == oldSelf.spec.worker || self.spec.runPolicy.suspend || oldSelf.spec.runPolicy.suspend
            || (has(self.status) && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            worker.template and worker.processes can be changed only while the job is suspended: set runPolicy.suspend
            to true first
          fieldPath: .spec.worker
        - rule: >-
            self.spec.aggregator == oldSelf.spec.aggregator || self.spec.runPolicy.suspend || oldSelf.spec.runPolicy.suspend
            || (has(self.status) && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregator.template can be changed only while the job is suspended: set runPolicy.suspend
            to true first
          fieldPath: .spec.aggregator
        - rule: >-
            (has(self.spec.shard) == has(oldSelf.spec.shard) && (!has(self.spec.shard) || self.spec.shard
            == oldSelf.spec.shard)) || self.spec.runPolicy.suspend || oldSelf.spec.runPolicy.suspend ||
            (has(self.status) && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            shard.template can be changed only while the job is suspended: set runPolicy.suspend to true
            first
          fieldPath: .spec.shard
        - rule: >-
            (has(self.spec.aggregation.shards) ? self.spec.aggregation.shards : has(self.status) && has(self.status.defaults)
            && has(self.status.defaults.aggregation__dot__shards) ? self.status.defaults.aggregation__dot__shards
            : 1) == (has(oldSelf.spec.aggregation.shards) ? oldSelf.spec.aggregation.shards : has(self.status)
            && has(self.status.defaults) && has(self.status.defaults.aggregation__dot__shards) ? self.status.defaults.aggregation__dot__shards
            : 1) || (oldSelf.spec.runPolicy.suspend && (!has(self.status) || !has(self.status.startTime)
            || (has(self.status.state) && self.status.state == 'Suspended'))) || (has(self.status) &&
            !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.shards can be changed only while the job is suspended: set runPolicy.suspend to
            true, and wait until the job's state is Suspended
          fieldPath: .spec.aggregation.shards
        - rule: >-
            (has(self.spec.aggregation.mirrorShards) ? self.spec.aggregation.mirrorShards : (has(self.spec.aggregation.shards)
            ? self.spec.aggregation.shards : has(self.status) && has(self.status.defaults) && has(self.status.defaults.aggregation__dot__shards)
            ? self.status.defaults.aggregation__dot__shards : 1) == 'Auto') == (has(oldSelf.spec.aggregation.mirrorShards)
            ? oldSelf.spec.aggregation.mirrorShards : (has(oldSelf.spec.aggregation.shards) ? oldSelf.spec.aggregation.shards
            : has(self.status) && has(self.status.defaults) && has(self.status.defaults.aggregation__dot__shards)
            ? self.status.defaults.aggregation__dot__shards : 1) == 'Auto') || (oldSelf.spec.runPolicy.suspend
            && (!has(self.status) || !has(self.status.startTime) || (has(self.status.state) && self.status.state
            == 'Suspended'))) || (has(self.status) && !has(self.status.startTime) && has(self.status.conditions)
            && self.status.conditions.exists(c, c.type == 'Accepted' && c.status == 'False' && c.reason
            != 'ManagedBy'))
          message: >-
            aggregation.mirrorShards can be changed only while the job is suspended: set runPolicy.suspend
            to true, and wait until the job's state is Suspended
          fieldPath: .spec.aggregation.mirrorShards
        - rule: >-
            (has(self.spec.aggregation.adaptiveWait) && self.spec.aggregation.adaptiveWait) == (has(oldSelf.spec.aggregation.adaptiveWait)
            && oldSelf.spec.aggregation.adaptiveWait) || (oldSelf.spec.runPolicy.suspend && (!has(self.status)
            || !has(self.status.startTime) || (has(self.status.state) && self.status.state == 'Suspended')))
            || (has(self.status) && !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.adaptiveWait can be changed only while the job is suspended: set runPolicy.suspend
            to true, and wait until the job's state is Suspended
          fieldPath: .spec.aggregation.adaptiveWait
        - rule: >-
            (has(self.spec.aggregation.overlapForward) ? self.spec.aggregation.overlapForward : has(self.status)
            && has(self.status.defaults) && has(self.status.defaults.aggregation__dot__overlapForward)
            ? self.status.defaults.aggregation__dot__overlapForward : false) == (has(oldSelf.spec.aggregation.overlapForward)
            ? oldSelf.spec.aggregation.overlapForward : has(self.status) && has(self.status.defaults)
            && has(self.status.defaults.aggregation__dot__overlapForward) ? self.status.defaults.aggregation__dot__overlapForward
            : false) || (oldSelf.spec.runPolicy.suspend && (!has(self.status) || !has(self.status.startTime)
            || (has(self.status.state) && self.status.state == 'Suspended'))) || (has(self.status) &&
            !has(self.status.startTime) && has(self.status.conditions) && self.status.conditions.exists(c,
            c.type == 'Accepted' && c.status == 'False' && c.reason != 'ManagedBy'))
          message: >-
            aggregation.overlapForward can be changed only while the job is suspended: set runPolicy.suspend
            to true, and wait until the job's state is Suspended
          fieldPath: .spec.aggregation.overlapForward
        - rule: >-
            !has(self.spec.program.ddp) || !self.spec.program.ddp || self.spec.aggregation.workers + self.spec.aggregation.backupWorkers
            == oldSelf.spec.aggregation.workers + oldSelf.spec.aggregation.backupWorkers || !has(self.status)
            || !has(self.status.startTime) || (oldSelf.spec.runPolicy.suspend && has(self.status.state)
            && self.status.state == 'Suspended')
          message: >-
            with program.ddp, workers + backupWorkers is the size of the script's process group, and cannot
            change while the job runs: set runPolicy.suspend to true, and wait until the job's state is
            Suspended
          fieldPath: .spec.aggregation.workers
        - rule: >-
            !has(self.spec.stragglers.mode) || self.spec.stragglers.mode == 'Observe' || self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers == 1 || self.spec.aggregation.workers + self.spec.aggregation.backupWorkers
            > self.spec.stragglers.minimumPeers || !(self.spec.aggregation.mode != 'Async' && has(self.spec.stragglers.rule)
            && self.spec.stragglers.rule == 'Threshold') || has(self.status)
          message: >-
            this stragglers.mode can never act: the rule Threshold applies because stragglers.rule selects
            it, and comparing a worker with minimumPeers others needs more workers; set stragglers.rule
            to BreakEven, lower minimumPeers (its minimum of 2 needs 3 workers), or set mode to Observe
          messageExpression: >-
            'stragglers.mode %s can never act: the rule Threshold applies because stragglers.rule selects
            it, and comparing a worker with minimumPeers (%d) others needs %d workers, but workers + backupWorkers
            is %d; set stragglers.rule to BreakEven, lower minimumPeers (its minimum of 2 needs 3 workers),
            or set mode to Observe'.format([self.spec.stragglers.mode, self.spec.stragglers.minimumPeers,
            self.spec.stragglers.minimumPeers + 1, self.spec.aggregation.workers + self.spec.aggregation.backupWorkers])
          fieldPath: .spec.stragglers
        - rule: >-
            !has(self.spec.stragglers.mode) || self.spec.stragglers.mode == 'Observe' || self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers == 1 || self.spec.aggregation.workers + self.spec.aggregation.backupWorkers
            > self.spec.stragglers.minimumPeers || !(self.spec.aggregation.mode != 'Async' && has(self.spec.stragglers.rule)
            && self.spec.stragglers.rule == 'Threshold') || !has(self.status) || (has(oldSelf.spec.stragglers.mode)
            && self.spec.stragglers.mode == oldSelf.spec.stragglers.mode && self.spec.stragglers.minimumPeers
            == oldSelf.spec.stragglers.minimumPeers && (!has(self.spec.stragglers.rule) || (has(oldSelf.spec.stragglers.rule)
            && self.spec.stragglers.rule == oldSelf.spec.stragglers.rule)))
          message: >-
            this stragglers.mode can never act: the rule Threshold applies because stragglers.rule selects
            it, and comparing a worker with minimumPeers others needs more workers; set stragglers.rule
            to BreakEven, lower minimumPeers (its minimum of 2 needs 3 workers), or set mode to Observe
          messageExpression: >-
            'stragglers.mode %s can never act: the rule Threshold applies because stragglers.rule selects
            it, and comparing a worker with minimumPeers (%d) others needs %d workers, but workers + backupWorkers
            is %d; set stragglers.rule to BreakEven, lower minimumPeers (its minimum of 2 needs 3 workers),
            or set mode to Observe'.format([self.spec.stragglers.mode, self.spec.stragglers.minimumPeers,
            self.spec.stragglers.minimumPeers + 1, self.spec.aggregation.workers + self.spec.aggregation.backupWorkers])
          fieldPath: .spec.stragglers
        - rule: >-
            !has(self.spec.stragglers.mode) || self.spec.stragglers.mode == 'Observe' || self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers == 1 || self.spec.aggregation.workers + self.spec.aggregation.backupWorkers
            > self.spec.stragglers.minimumPeers || !(self.spec.aggregation.mode != 'Async' && !has(self.spec.stragglers.rule)
            && !(self.spec.stragglers.slow.ratio == 1.5 && self.spec.stragglers.slow.deviations == 3.0
            && self.spec.stragglers.slow.floorSeconds == 0.01 && self.spec.stragglers.late.minimum ==
            0.5 && self.spec.stragglers.late.factor == 1.5 && self.spec.stragglers.late.maximum == 0.9
            && self.spec.stragglers.patience.withSlack == 6 && self.spec.stragglers.patience.withoutSlack
            == 3 && self.spec.stragglers.recovery.ratio == 1.2 && self.spec.stragglers.recovery.windows
            == 2)) || has(self.status)
          message: >-
            this stragglers.mode can never act: the rule Threshold applies because stragglers.slow, late,
            patience or recovery differs from its default, and comparing a worker with minimumPeers others
            needs more workers; set stragglers.rule to BreakEven, lower minimumPeers (its minimum of 2
            needs 3 workers), or set mode to Observe
          messageExpression: >-
            'stragglers.mode %s can never act: the rule Threshold applies because stragglers.slow, late,
            patience or recovery differs from its default, and comparing a worker with minimumPeers (%d)
            others needs %d workers, but workers + backupWorkers is %d; set stragglers.rule to BreakEven,
            lower minimumPeers (its minimum of 2 needs 3 workers), or set mode to Observe'.format([self.spec.stragglers.mode,
            self.spec.stragglers.minimumPeers, self.spec.stragglers.minimumPeers + 1, self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers])
          fieldPath: .spec.stragglers
        - rule: >-
            !has(self.spec.stragglers.mode) || self.spec.stragglers.mode == 'Observe' || self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers == 1 || self.spec.aggregation.workers + self.spec.aggregation.backupWorkers
            > self.spec.stragglers.minimumPeers || !(self.spec.aggregation.mode != 'Async' && !has(self.spec.stragglers.rule)
            && !(self.spec.stragglers.slow.ratio == 1.5 && self.spec.stragglers.slow.deviations == 3.0
            && self.spec.stragglers.slow.floorSeconds == 0.01 && self.spec.stragglers.late.minimum ==
            0.5 && self.spec.stragglers.late.factor == 1.5 && self.spec.stragglers.late.maximum == 0.9
            && self.spec.stragglers.patience.withSlack == 6 && self.spec.stragglers.patience.withoutSlack
            == 3 && self.spec.stragglers.recovery.ratio == 1.2 && self.spec.stragglers.recovery.windows
            == 2)) || !has(self.status) || (has(oldSelf.spec.stragglers.mode) && self.spec.stragglers.mode
            == oldSelf.spec.stragglers.mode && self.spec.stragglers.minimumPeers == oldSelf.spec.stragglers.minimumPeers
            && (!has(self.spec.stragglers.rule) || (has(oldSelf.spec.stragglers.rule) && self.spec.stragglers.rule
            == oldSelf.spec.stragglers.rule)))
          message: >-
            this stragglers.mode can never act: the rule Threshold applies because stragglers.slow, late,
            patience or recovery differs from its default, and comparing a worker with minimumPeers others
            needs more workers; set stragglers.rule to BreakEven, lower minimumPeers (its minimum of 2
            needs 3 workers), or set mode to Observe
          messageExpression: >-
            'stragglers.mode %s can never act: the rule Threshold applies because stragglers.slow, late,
            patience or recovery differs from its default, and comparing a worker with minimumPeers (%d)
            others needs %d workers, but workers + backupWorkers is %d; set stragglers.rule to BreakEven,
            lower minimumPeers (its minimum of 2 needs 3 workers), or set mode to Observe'.format([self.spec.stragglers.mode,
            self.spec.stragglers.minimumPeers, self.spec.stragglers.minimumPeers + 1, self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers])
          fieldPath: .spec.stragglers
        - rule: >-
            !has(self.spec.stragglers.mode) || self.spec.stragglers.mode == 'Observe' || self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers == 1 || self.spec.aggregation.workers + self.spec.aggregation.backupWorkers
            > self.spec.stragglers.minimumPeers || !(self.spec.aggregation.mode != 'Async' && !has(self.spec.stragglers.rule)
            && self.spec.stragglers.slow.ratio == 1.5 && self.spec.stragglers.slow.deviations == 3.0 &&
            self.spec.stragglers.slow.floorSeconds == 0.01 && self.spec.stragglers.late.minimum == 0.5
            && self.spec.stragglers.late.factor == 1.5 && self.spec.stragglers.late.maximum == 0.9 &&
            self.spec.stragglers.patience.withSlack == 6 && self.spec.stragglers.patience.withoutSlack
            == 3 && self.spec.stragglers.recovery.ratio == 1.2 && self.spec.stragglers.recovery.windows
            == 2 && has(self.spec.program.ddp) && self.spec.program.ddp && !(has(self.spec.program.savesOnSigterm)
            && self.spec.program.savesOnSigterm)) || has(self.status)
          message: >-
            this stragglers.mode can never act: the rule Threshold applies because this is a DDP job without
            program.savesOnSigterm, and comparing a worker with minimumPeers others needs more workers;
            set program.savesOnSigterm if the script saves on SIGTERM, lower minimumPeers (its minimum
            of 2 needs 3 workers), or set mode to Observe
          messageExpression: >-
            'stragglers.mode %s can never act: the rule Threshold applies because this is a DDP job without
            program.savesOnSigterm, and comparing a worker with minimumPeers (%d) others needs %d workers,
            but workers + backupWorkers is %d; set program.savesOnSigterm if the script saves on SIGTERM,
            lower minimumPeers (its minimum of 2 needs 3 workers), or set mode to Observe'.format([self.spec.stragglers.mode,
            self.spec.stragglers.minimumPeers, self.spec.stragglers.minimumPeers + 1, self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers])
          fieldPath: .spec.stragglers
        - rule: >-
            !has(self.spec.stragglers.mode) || self.spec.stragglers.mode == 'Observe' || self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers == 1 || self.spec.aggregation.workers + self.spec.aggregation.backupWorkers
            > self.spec.stragglers.minimumPeers || !(self.spec.aggregation.mode != 'Async' && !has(self.spec.stragglers.rule)
            && self.spec.stragglers.slow.ratio == 1.5 && self.spec.stragglers.slow.deviations == 3.0 &&
            self.spec.stragglers.slow.floorSeconds == 0.01 && self.spec.stragglers.late.minimum == 0.5
            && self.spec.stragglers.late.factor == 1.5 && self.spec.stragglers.late.maximum == 0.9 &&
            self.spec.stragglers.patience.withSlack == 6 && self.spec.stragglers.patience.withoutSlack
            == 3 && self.spec.stragglers.recovery.ratio == 1.2 && self.spec.stragglers.recovery.windows
            == 2 && has(self.spec.program.ddp) && self.spec.program.ddp && !(has(self.spec.program.savesOnSigterm)
            && self.spec.program.savesOnSigterm)) || !has(self.status) || (has(oldSelf.spec.stragglers.mode)
            && self.spec.stragglers.mode == oldSelf.spec.stragglers.mode && self.spec.stragglers.minimumPeers
            == oldSelf.spec.stragglers.minimumPeers && (!has(self.spec.stragglers.rule) || (has(oldSelf.spec.stragglers.rule)
            && self.spec.stragglers.rule == oldSelf.spec.stragglers.rule)))
          message: >-
            this stragglers.mode can never act: the rule Threshold applies because this is a DDP job without
            program.savesOnSigterm, and comparing a worker with minimumPeers others needs more workers;
            set program.savesOnSigterm if the script saves on SIGTERM, lower minimumPeers (its minimum
            of 2 needs 3 workers), or set mode to Observe
          messageExpression: >-
            'stragglers.mode %s can never act: the rule Threshold applies because this is a DDP job without
            program.savesOnSigterm, and comparing a worker with minimumPeers (%d) others needs %d workers,
            but workers + backupWorkers is %d; set program.savesOnSigterm if the script saves on SIGTERM,
            lower minimumPeers (its minimum of 2 needs 3 workers), or set mode to Observe'.format([self.spec.stragglers.mode,
            self.spec.stragglers.minimumPeers, self.spec.stragglers.minimumPeers + 1, self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers])
          fieldPath: .spec.stragglers
        - rule: >-
            !has(self.spec.stragglers.mode) || self.spec.stragglers.mode == 'Observe' || self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers == 1 || self.spec.aggregation.workers + self.spec.aggregation.backupWorkers
            > self.spec.stragglers.minimumPeers || !(!(self.spec.aggregation.mode != 'Async')) || has(self.status)
          message: >-
            this stragglers.mode can never act: the rule Threshold applies because aggregation.mode is
            Async, and comparing a worker with minimumPeers others needs more workers; add workers, lower
            minimumPeers (its minimum of 2 needs 3 workers), or set mode to Observe
          messageExpression: >-
            'stragglers.mode %s can never act: the rule Threshold applies because aggregation.mode is
            Async, and comparing a worker with minimumPeers (%d) others needs %d workers, but workers
            + backupWorkers is %d; add workers, lower minimumPeers (its minimum of 2 needs 3 workers),
            or set mode to Observe'.format([self.spec.stragglers.mode, self.spec.stragglers.minimumPeers,
            self.spec.stragglers.minimumPeers + 1, self.spec.aggregation.workers + self.spec.aggregation.backupWorkers])
          fieldPath: .spec.stragglers
        - rule: >-
            !has(self.spec.stragglers.mode) || self.spec.stragglers.mode == 'Observe' || self.spec.aggregation.workers
            + self.spec.aggregation.backupWorkers == 1 || self.spec.aggregation.workers + self.spec.aggregation.backupWorkers
            > self.spec.stragglers.minimumPeers || !(!(self.spec.aggregation.mode != 'Async')) || !has(self.status)
            || (has(oldSelf.spec.stragglers.mode) && self.spec.stragglers.mode == oldSelf.spec.stragglers.mode
            && self.spec.stragglers.minimumPeers == oldSelf.spec.stragglers.minimumPeers && (!has(self.spec.stragglers.rule)
            || (has(oldSelf.spec.stragglers.rule) && self.spec.stragglers.rule == oldSelf.spec.stragglers.rule)))
          message: >-
            this stragglers.mode can never act: the rule Threshold applies because aggregation.mode is
            Async, and comparing a worker with minimumPeers others needs more workers; add workers, lower
            minimumPeers (its minimum of 2 needs 3 workers), or set mode to Observe
          messageExpression: >-
            'stragglers.mode %s can never act: the rule Threshold applies because aggregation.mode is
            Async, and comparing a worker with minimumPeers (%d) others needs %d workers, but workers
            + backupWorkers is %d; add workers, lower minimumPeers (its minimum of 2 needs 3 workers),
            or set mode to Observe'.format([self.spec.stragglers.mode, self.spec.stragglers.minimumPeers,
            self.spec.stragglers.minimumPeers + 1, self.spec.aggregation.workers + self.spec.aggregation.backupWorkers])
          fieldPath: .spec.stragglers
        required:
        - spec
        properties:
          apiVersion:
            description: Always `backupsync.dev/v1alpha1`.
            type: string
          kind:
            description: Always `BackupSyncJob`.
            type: string
          metadata:
            type: object
            properties:
              name:
                type: string
                maxLength: 253
          spec:
            description: The desired state of the job.
            type: object
            required:
            - program
            - aggregation
            x-kubernetes-validations:
            - rule: >-
                (has(self.program.ddp) && self.program.ddp) || (has(self.program.chief) && self.program.chief)
                || has(self.training)
              message: >-
                is required: Training length, batch size, optimizer, schedule and evaluation.
              fieldPath: .training
            - rule: >-
                (has(self.program.ddp) && self.program.ddp) || (has(self.program.chief) && self.program.chief)
                || !has(self.training) || has(self.training.batchSize)
              message: 'is required: Number of examples in the mini-batch of one worker.'
              fieldPath: .training.batchSize
            - rule: >-
                (has(self.program.ddp) && self.program.ddp) || (has(self.program.chief) && self.program.chief)
                || !has(self.training) || !has(self.program.script) || has(self.training.optimizer)
              message: >-
                training.optimizer is required for a script that calls backupsync.join(): set it, such
                as to {name: AdamW, lr: 0.001}, or write a Program with the method `optimizer`
            - rule: >-
                (has(self.program.ddp) && self.program.ddp) || (has(self.program.chief) && self.program.chief)
                || !has(self.training) || has(self.training.iterations) || has(self.training.examples)
                || has(self.training.epochs)
              message: 'set exactly one of iterations, examples, epochs (given: none)'
              fieldPath: .training
            - rule: >-
                !has(self.training) || !(has(self.training.stopWhen) || has(self.checkpoint.best)) ||
                self.training.evaluation.everyIterations > 0 || has(self.training.evaluation.everyEpochs)
              message: >-
                training.stopWhen and checkpoint.best need evaluations: set training.evaluation.everyIterations
                or everyEpochs
            - rule: >-
                !(has(self.training) && has(self.training.initFrom) && has(self.checkpoint.from))
              message: >-
                training.initFrom and checkpoint.from both name initial weights: set only one
            - rule: >-
                !has(self.training) || !has(self.training.minBatchSize) || self.training.minBatchSize
                % ((!has(self.worker.processes) || self.worker.processes == 'Auto' || int(self.worker.processes)
                < 2 ? 1 : int(self.worker.processes)) * self.training.accumulate) == 0
              message: >-
                training.minBatchSize must be a multiple of worker.processes times training.accumulate,
                because a worker splits each mini-batch evenly among its processes and accumulation steps
              messageExpression: >-
                'training.minBatchSize (%d) must be a multiple of worker.processes times training.accumulate
                (%d), because a worker splits each mini-batch evenly among its processes and accumulation
                steps'.format([self.training.minBatchSize, (!has(self.worker.processes) || self.worker.processes
                == 'Auto' ? 1 : int(self.worker.processes)) * self.training.accumulate])
            - rule: >-
                !has(self.worker.processes) || self.worker.processes == 'Auto' || int(self.worker.processes)
                < 2 || !has(self.training) || !has(self.training.batchSize) || self.training.batchSize
                % (int(self.worker.processes) * self.training.accumulate) == 0
              message: >-
                worker.processes times training.accumulate must divide training.batchSize, because a worker
                splits each mini-batch evenly among its processes and accumulation steps
              messageExpression: >-
                'worker.processes (%d) times training.accumulate (%d) must divide training.batchSize (%d),
                because a worker splits each mini-batch evenly among its processes and accumulation steps'.format([int(self.worker.processes),
                self.training.accumulate, self.training.batchSize])
            - rule: >-
                !has(self.worker.processes) || !has(self.training) || !self.training.device.startsWith('cuda:')
                || self.worker.processes == 1
              message: >-
                training.device names a single GPU, but each process of a worker (worker.processes) needs
                its own: set device to auto
              messageExpression: >-
                "training.device names a single GPU, but each process of a worker (worker.processes) needs
                its own: set device to auto (it is %s)".format([self.training.device])
            - rule: >-
                self.stragglers.window.samples * 4 <= self.stragglers.window.iterations
              message: >-
                samples is too high for a window of so few iterations: only one mini-batch in 4 is timed
              messageExpression: >-
                'samples (%d) is too high for iterations (%d): only one mini-batch in 4 is timed, so iterations
                must be at least %d'.format([self.stragglers.window.samples, self.stragglers.window.iterations,
                self.stragglers.window.samples * 4])
              fieldPath: .stragglers.window
            - rule: self.stragglers.late.minimum <= self.stragglers.late.maximum
              message: minimum must not exceed maximum
              messageExpression: >-
                'minimum %s must not exceed maximum %s'.format([self.stragglers.late.minimum, self.stragglers.late.maximum])
              fieldPath: .stragglers.late
            - rule: >-
                self.stragglers.patience.withoutSlack <= self.stragglers.patience.withSlack
              message: >-
                withoutSlack must not exceed withSlack: a straggler must be handled at least as quickly
                when no spare backup workers remain as when some do
              messageExpression: >-
                'withoutSlack (%d) must not exceed withSlack (%d): a straggler must be handled at least
                as quickly when no spare backup workers remain as when some do'.format([self.stragglers.patience.withoutSlack,
                self.stragglers.patience.withSlack])
              fieldPath: .stragglers.patience
            - rule: >-
                self.stragglers.cooldown.seconds <= self.stragglers.cooldown.maximumSeconds
              message: seconds must not exceed maximumSeconds
              messageExpression: >-
                'seconds %s must not exceed maximumSeconds %s'.format([self.stragglers.cooldown.seconds,
                self.stragglers.cooldown.maximumSeconds])
              fieldPath: .stragglers.cooldown
            - rule: self.stragglers.budget.perRank <= self.stragglers.budget.perJob
              message: >-
                perRank must not exceed perJob, because one rank cannot get more restarts and replacements
                than the whole job
              messageExpression: >-
                'perRank (%d) must not exceed perJob (%d), because one rank cannot get more restarts and
                replacements than the whole job'.format([self.stragglers.budget.perRank, self.stragglers.budget.perJob])
              fieldPath: .stragglers.budget
            - rule: >-
                self.stragglers.cooldown.maximumSeconds <= self.stragglers.budget.periodSeconds
              message: >-
                cooldown.maximumSeconds must not exceed budget.periodSeconds, because restarts and replacements
                are remembered only for that period
              messageExpression: >-
                'cooldown.maximumSeconds (%s) must not exceed budget.periodSeconds (%s), because restarts
                and replacements are remembered only for that period'.format([self.stragglers.cooldown.maximumSeconds,
                self.stragglers.budget.periodSeconds])
              fieldPath: .stragglers
            - rule: self.stragglers.recovery.ratio < self.stragglers.slow.ratio
              message: >-
                recovery.ratio must be below slow.ratio, or a straggler would count as recovered while
                it is still slow
              messageExpression: >-
                'recovery.ratio (%s) must be below slow.ratio (%s), or a straggler would count as recovered
                while it is still slow'.format([self.stragglers.recovery.ratio, self.stragglers.slow.ratio])
              fieldPath: .stragglers
            - rule: >-
                !has(self.aggregation.skipPolicy) || (has(self.program.ddp) && self.program.ddp)
              message: >-
                aggregation.skipPolicy requires program.ddp, because only a DDP job skips backward passes:
                set program.ddp to true, or remove skipPolicy
              messageExpression: >-
                'aggregation.skipPolicy requires program.ddp, because only a DDP job skips backward passes:
                set program.ddp to true, or remove skipPolicy (it is %s)'.format([self.aggregation.skipPolicy])
            - rule: >-
                !has(self.runPolicy.hangTimeoutSeconds) || (has(self.program.ddp) && self.program.ddp)
              message: >-
                runPolicy.hangTimeoutSeconds requires program.ddp: in other jobs, set aggregation.wire.stallSeconds
                instead, and remove hangTimeoutSeconds
              messageExpression: >-
                'runPolicy.hangTimeoutSeconds requires program.ddp: in other jobs, set aggregation.wire.stallSeconds
                instead, and remove hangTimeoutSeconds (it is %s)'.format([self.runPolicy.hangTimeoutSeconds])
            - rule: >-
                !has(self.aggregation.adaptiveWait) || !self.aggregation.adaptiveWait || !((has(self.program.ddp)
                && self.program.ddp) || self.aggregation.mode == 'Async' || (has(self.aggregation.localSteps)
                && self.aggregation.localSteps > 1))
              message: >-
                aggregation.adaptiveWait cannot be true with program.ddp, mode Async or localSteps: remove
                adaptiveWait, or whichever of these the job sets
            - rule: >-
                !has(self.aggregation.overlapForward) || !self.aggregation.overlapForward || !((has(self.program.ddp)
                && self.program.ddp) || self.aggregation.mode == 'Async' || (has(self.aggregation.localSteps)
                && self.aggregation.localSteps > 1))
              message: >-
                aggregation.overlapForward cannot be true with program.ddp, mode Async or localSteps:
                remove overlapForward, or whichever of these the job sets
            - rule: >-
                !has(self.aggregation.belowQuorum.policy) || self.aggregation.belowQuorum.policy != 'Redistribute'
                || !((has(self.program.ddp) && self.program.ddp) || self.aggregation.mode == 'Async' ||
                (has(self.aggregation.localSteps) && self.aggregation.localSteps > 1))
              message: >-
                aggregation.belowQuorum.policy cannot be Redistribute with program.ddp, mode Async or
                localSteps: remove belowQuorum.policy, or whichever of these the job sets
            - rule: >-
                !has(self.training) || !has(self.training.minBatchSize) || !(self.aggregation.mode ==
                'Async' || (has(self.aggregation.localSteps) && self.aggregation.localSteps > 1))
              message: >-
                training.minBatchSize cannot be used with mode Async or localSteps: remove minBatchSize,
                or whichever of these the job sets
            - rule: >-
                !has(self.training) || !has(self.training.loader.groupByLength) || !self.training.loader.groupByLength
                || !has(self.aggregation.droppedBatches) || self.aggregation.droppedBatches != 'Discard'
              message: >-
                training.loader.groupByLength cannot be true with aggregation.droppedBatches: Discard,
                because the longest examples would never be trained on: remove droppedBatches
            - rule: >-
                !has(self.aggregation.localSteps) || self.aggregation.localSteps == 1 || !has(self.training)
                || self.training.scaling == 'None'
              message: >-
                training.scaling cannot be used with localSteps, where each step uses one worker's mini-batch:
                set training.scaling to None
              messageExpression: >-
                "training.scaling cannot be used with localSteps, where each step uses one worker's mini-batch:
                set training.scaling to None (it is %s)".format([self.training.scaling])
            - rule: >-
                !has(self.aggregation.localSteps) || self.aggregation.localSteps == 1 || (has(self.training)
                && has(self.training.optimizer))
              message: >-
                aggregation.localSteps cannot be used with a Program's own optimizer: set training.optimizer,
                or remove localSteps
              messageExpression: >-
                "aggregation.localSteps cannot be used with a Program's own optimizer: set training.optimizer,
                or remove localSteps (it is %d)".format([self.aggregation.localSteps])
            - rule: >-
                !has(self.checkpoint.storage) || !has(self.checkpoint.volumeClaimTemplate)
              message: >-
                checkpoint.storage is short for checkpoint.volumeClaimTemplate: remove one of them
              messageExpression: >-
                'checkpoint.storage is short for checkpoint.volumeClaimTemplate: remove one of them (storage
                is %s)'.format([self.checkpoint.storage])
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (size(dyn(self.program.args)) == 0)
              message: >-
                with program.ddp, the script reads only its command line, which is program.argv: remove
                the field
              fieldPath: .program.args
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.aggregation.shards)) || self.aggregation.shards
                == 1 || self.aggregation.shards == "Auto"
              message: >-
                with program.ddp, there is no parameter server to shard: remove the field
              fieldPath: .aggregation.shards
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.aggregation.mirrorShards)) ||
                self.aggregation.mirrorShards == false
              message: >-
                with program.ddp, there is no parameter server to shard: remove the field
              fieldPath: .aggregation.mirrorShards
            - rule: '!has(self.program.ddp) || !self.program.ddp || (!has(self.shard))'
              message: >-
                with program.ddp, there is no parameter server to shard: remove the field
              fieldPath: .shard
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (self.aggregation.mode == "BackupSync")
                || self.aggregation.mode == "Sync"
              message: 'with program.ddp, every update is synchronous: remove the field'
              fieldPath: .aggregation.mode
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.aggregation.choose)) || self.aggregation.choose
                == "Never"
              message: >-
                with program.ddp, a worker skips a backward pass only if it is late, so there is no split
                to choose: remove the field
              fieldPath: .aggregation.choose
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.aggregation.localSteps)) ||
                self.aggregation.localSteps == 1
              message: >-
                with program.ddp, the script decides when gradients are averaged: remove the field
              fieldPath: .aggregation.localSteps
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || ((!has(self.aggregation.belowQuorum.policy)
                || self.aggregation.belowQuorum.policy == "Wait") && self.aggregation.belowQuorum.deadlineSeconds
                == 600.0 && self.aggregation.belowQuorum.minimum == 1)
              message: 'with program.ddp, training needs all workers: remove the field'
              fieldPath: .aggregation.belowQuorum
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.aggregation.droppedBatches))
                || self.aggregation.droppedBatches == "Discard"
              message: >-
                with program.ddp, the script's own sampler assigns the mini-batches: remove the field
              fieldPath: .aggregation.droppedBatches
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (self.aggregation.maxRequeues == 3)
              message: >-
                with program.ddp, the script's own sampler assigns the mini-batches: remove the field
              fieldPath: .aggregation.maxRequeues
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (self.aggregation.abandonLate == true)
              message: >-
                with program.ddp, a backward pass that has started always finishes: remove the field
              fieldPath: .aggregation.abandonLate
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (self.aggregation.nonFiniteLimit == 10)
              message: >-
                with program.ddp, gradients go through the script's process group, not through BackupSync:
                remove the field
              fieldPath: .aggregation.nonFiniteLimit
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (self.aggregation.wire.dtype == "float32")
              message: >-
                with program.ddp, gradients go through the script's process group, not through BackupSync:
                remove the field
              fieldPath: .aggregation.wire.dtype
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.aggregation.wire.compression))
                || self.aggregation.wire.compression == "None"
              message: >-
                with program.ddp, gradients go through the script's process group, not through BackupSync:
                remove the field
              fieldPath: .aggregation.wire.compression
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (self.aggregation.wire.chunkBytes == 4194304)
              message: >-
                with program.ddp, gradients go through the script's process group, not through BackupSync:
                remove the field
              fieldPath: .aggregation.wire.chunkBytes
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (self.security.encryption == "None")
              message: >-
                with program.ddp, gradients go through the script's process group, not through BackupSync:
                remove the field
              fieldPath: .security.encryption
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (self.aggregation.wire.stallSeconds ==
                600.0)
              message: >-
                with program.ddp, runPolicy.hangTimeoutSeconds limits how long a rank may be stuck: remove
                the field
              fieldPath: .aggregation.wire.stallSeconds
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.checkpoint.from))
              message: >-
                with program.ddp, the script loads and saves its own checkpoints: remove the field
              fieldPath: .checkpoint.from
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.checkpoint.best))
              message: >-
                with program.ddp, the script loads and saves its own checkpoints: remove the field
              fieldPath: .checkpoint.best
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.checkpoint.everyIterations))
                || self.checkpoint.everyIterations == 100
              message: >-
                with program.ddp, the script loads and saves its own checkpoints: remove the field
              fieldPath: .checkpoint.everyIterations
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.checkpoint.everySeconds))
              message: >-
                with program.ddp, the script loads and saves its own checkpoints: remove the field
              fieldPath: .checkpoint.everySeconds
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (self.checkpoint.keep == 3)
              message: >-
                with program.ddp, the script loads and saves its own checkpoints: remove the field
              fieldPath: .checkpoint.keep
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.checkpoint.keepEverySeconds))
              message: >-
                with program.ddp, the script loads and saves its own checkpoints: remove the field
              fieldPath: .checkpoint.keepEverySeconds
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.checkpoint.resumeIteration))
              message: >-
                with program.ddp, the script loads and saves its own checkpoints: remove the field
              fieldPath: .checkpoint.resumeIteration
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.checkpoint.changedData))
              message: >-
                with program.ddp, the script loads and saves its own checkpoints: remove the field
              fieldPath: .checkpoint.changedData
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || (!has(self.runPolicy.afterLoopSeconds))
              message: >-
                with program.ddp, the job runs until the script exits or runPolicy.activeDeadlineSeconds
                has passed: remove the field
              fieldPath: .runPolicy.afterLoopSeconds
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.iterations))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.iterations
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.examples))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.examples
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.epochs))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.epochs
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.stopWhen))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.stopWhen
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.initFrom))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.initFrom
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.frozenParameters))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.frozenParameters
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.batchSize))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.batchSize
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.minBatchSize))
              message: >-
                with program.ddp, the script's loader makes the batches: remove the field, and call backupsync.ddp.balance(loader,
                max_batch_size=...) in the script
              fieldPath: .training.minBatchSize
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (self.training.accumulate
                == 1)
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.accumulate
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.maxLeftOut))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.maxLeftOut
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (self.training.seed
                == 0)
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.seed
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.optimizer))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.optimizer
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.schedule))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.schedule
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.warmup))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.warmup
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (self.training.scaling
                == "None")
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.scaling
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.referenceWorkers))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.referenceWorkers
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.clipNorm))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.clipNorm
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.clipMeanNorm))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.clipMeanNorm
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.clipMeanValue))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.clipMeanValue
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.emaDecay))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.emaDecay
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (self.training.evaluation.everyIterations
                == 0 && !has(self.training.evaluation.everyEpochs) && (!has(self.training.evaluation.deadlineSeconds)
                || self.training.evaluation.deadlineSeconds == 300.0))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.evaluation
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (self.training.device
                == "auto")
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.device
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (!has(self.training.deterministic))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.deterministic
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (self.training.autocast
                == "None")
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.autocast
            - rule: >-
                !has(self.program.ddp) || !self.program.ddp || !has(self.training) || (self.training.loader.workers
                == 0 && self.training.loader.pinMemory == true && self.training.loader.dropLast == false
                && !has(self.training.loader.groupByLength))
              message: >-
                with program.ddp, the script decides this: remove the field, and set it in the script
              fieldPath: .training.loader
            properties:
              program:
                description: >-
                  The training code to run. On a cluster, `configMap` is the shortest way to bring it
                  into the pods.
                type: object
                x-kubernetes-validations:
                - rule: >-
                    !has(self.ddp) || !self.ddp || (!has(self.entrypoint) && has(self.script) != has(self.module))
                  message: >-
                    with ddp, set exactly one of script (path) and module, and no entrypoint
                - rule: >-
                    !has(self.module) || (has(self.ddp) && self.ddp) || (has(self.chief) && self.chief)
                  message: 'module requires ddp: set ddp to true, or set script instead'
                - rule: >-
                    (has(self.ddp) && self.ddp) || has(self.module) || has(self.entrypoint) != has(self.script)
                  message: set exactly one of entrypoint (module:Class) and script (path)
                - rule: '!has(self.resumes) || !self.resumes || (has(self.ddp) && self.ddp)'
                  message: 'resumes requires ddp: set ddp to true, or remove resumes'
                - rule: >-
                    !has(self.savesOnSigterm) || !self.savesOnSigterm || (has(self.resumes) && self.resumes)
                  message: >-
                    savesOnSigterm requires ddp and resumes: set both to true, or remove savesOnSigterm
                - rule: '!has(self.shuffles) || !self.shuffles || (has(self.ddp) && self.ddp)'
                  message: 'shuffles requires ddp: set ddp to true, or remove shuffles'
                - rule: '!has(self.configMap) || !has(self.archive)'
                  message: >-
                    configMap and archive both provide the code at /program: remove one of them
                  messageExpression: >-
                    'configMap and archive both provide the code at /program: remove one of them (configMap
                    is %s)'.format([self.configMap])
                properties:
                  entrypoint:
                    description: >-
                      A Program as `module:Class`, importable from the manifest's directory, `configMap`
                      or the image.
                    type: string
                    pattern: ^[A-Za-z_][A-Za-z0-9_.]*:[A-Za-z_][A-Za-z0-9_]*$
                    maxLength: 512
                  script:
                    description: >-
                      Path of a Python script with its own training loop. It is relative to the manifest
                      or, on a cluster, to the worker's working directory. Without ddp, the script calls
                      `backupsync.join()`.
                    type: string
                    minLength: 1
                    maxLength: 4096
                  module:
                    description: >-
                      With ddp, a module such as `package.train` to run instead of a script, like `python
                      -m`.
                    type: string
                    pattern: ^\w[\w-]*(\.\w[\w-]*)*$
                    maxLength: 512
                  ddp:
                    description: >-
                      Runs a DistributedDataParallel script unchanged, as torchrun would on N + b nodes.
                      Up to b late workers skip their backward pass, and there is no parameter server.
                    type: boolean
                  resumes:
                    description: >-
                      With ddp, declares that the script resumes from its own checkpoints when it is started
                      again. The ranks then restart after a failure, and to replace a slow worker. On
                      a cluster, they must share a volume.
                    type: boolean
                  savesOnSigterm:
                    description: >-
                      With resumes, declares that the script saves a checkpoint when it gets SIGTERM,
                      so that stopping it loses nothing. The job then leaves a node that has a termination
                      notice, and Karpenter may evict it.
                    type: boolean
                  shuffles:
                    description: >-
                      With ddp, declares that each rank's batches are a random sample of all data. Without
                      it, a slow rank skips backward passes only if the training loader's sampler is seen
                      to shuffle across the ranks.
                    type: boolean
                  chief:
                    description: 'No longer supported: true is refused, with the upgrade step.'
                    type: boolean
                  configMap:
                    description: >-
                      On a cluster, the name of the ConfigMap with the code, in lower-case letters, digits,
                      dashes and dots. Create it with `kubectl create configmap NAME --from-file=train.py`.
                      It is mounted at /program, the working directory of the workers. Without it, the
                      code must come from `backupsync submit`, the workers' image or a volume of their
                      template. A local run ignores it.
                    type: string
                    pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*$
                    maxLength: 253
                  args:
                    description: >-
                      Keyword arguments for the Program class. A script reads them from `session.args`.
                    type: object
                    default: {}
                    x-kubernetes-preserve-unknown-fields: true
                  argv:
                    description: >-
                      Command-line arguments (`sys.argv[1:]`) for the script or the Program's module,
                      such as `["--lr", "0.1"]`. They do not pass through a shell.
                    type: array
                    items:
                      type: string
                  requirements:
                    description: >-
                      On a cluster, packages that pip installs when a worker's pod starts, such as `["transformers==4.57.1",
                      "peft"]`. The image's torch is kept. In an address, `${NAME}` stands for a variable
                      of the worker, such as a password from a Secret. A local run installs nothing.
                    type: array
                    items:
                      type: string
                  archive:
                    description: >-
                      Set by `backupsync submit` for a project that does not fit into a ConfigMap as separate
                      files. It is unpacked at /program in the pods that run the code. A local run ignores
                      it.
                    type: object
                    required:
                    - sha256
                    properties:
                      sha256:
                        description: The archive's SHA-256. Pods unpack no other archive.
                        type: string
                        pattern: ^[0-9a-f]{64}$
                        maxLength: 64
                      configMap:
                        description: >-
                          The ConfigMap that holds the archive as `project.tar.gz`. Without it, the job
                          waits until `submit` has uploaded the archive to a PersistentVolumeClaim.
                        type: string
                        minLength: 1
                        maxLength: 253
              aggregation:
                description: >-
                  How many workers run, and how their gradients are combined into updates.
                type: object
                required:
                - workers
                x-kubernetes-validations:
                - rule: self.workers + self.backupWorkers <= 1000
                  message: workers and backupWorkers must add up to at most 1000
                  messageExpression: >-
                    'workers %d and backupWorkers %d add up to %d, but a job runs at most 1000 workers'.format([self.workers,
                    self.backupWorkers, self.workers + self.backupWorkers])
                - rule: self.belowQuorum.minimum <= self.workers
                  message: belowQuorum.minimum must not exceed workers
                  messageExpression: >-
                    'belowQuorum.minimum (%d) must not exceed workers (%d)'.format([self.belowQuorum.minimum,
                    self.workers])
                - rule: self.wire.timeoutSeconds >= 2.0 * self.wire.heartbeatSeconds
                  message: >-
                    timeoutSeconds must be at least twice heartbeatSeconds, or a single late heartbeat
                    would remove a healthy worker
                  messageExpression: >-
                    'timeoutSeconds %s must be at least twice heartbeatSeconds %s, or a single late heartbeat
                    would remove a healthy worker'.format([self.wire.timeoutSeconds, self.wire.heartbeatSeconds])
                  fieldPath: .wire
                - rule: self.wire.stallSeconds >= self.wire.timeoutSeconds
                  message: >-
                    stallSeconds must be at least timeoutSeconds, because workers report progress less
                    often than they send heartbeats
                  messageExpression: >-
                    'stallSeconds %s must be at least timeoutSeconds %s, because workers report progress
                    less often than they send heartbeats'.format([self.wire.stallSeconds, self.wire.timeoutSeconds])
                  fieldPath: .wire
                - rule: >-
                    !has(self.wire.compression) || self.wire.compression == 'None' || self.wire.dtype
                    == 'float32'
                  message: >-
                    compression requires dtype float32: set dtype to float32, or compression to None
                  messageExpression: >-
                    'compression %s requires dtype float32: set dtype to float32, or compression to None
                    (dtype is %s)'.format([self.wire.compression, self.wire.dtype])
                  fieldPath: .wire
                - rule: self.mode == 'BackupSync' || self.backupWorkers == 0
                  message: >-
                    only mode BackupSync allows backup workers: set backupWorkers to 0, or set mode to
                    BackupSync
                  messageExpression: >-
                    'mode %s does not allow backup workers: set backupWorkers to 0 (it is %d), or set
                    mode to BackupSync'.format([self.mode, self.backupWorkers])
                  fieldPath: .backupWorkers
                - rule: '!has(self.maxStaleness) || self.mode == ''Async'''
                  message: >-
                    maxStaleness can only be set in mode Async; no other mode ever applies a stale gradient
                  messageExpression: >-
                    'maxStaleness can only be set in mode Async; mode %s never applies a stale gradient'.format([self.mode])
                  fieldPath: .maxStaleness
                - rule: >-
                    !has(self.choose) || self.choose == 'Never' || self.mode == 'BackupSync'
                  message: >-
                    the field `choose` needs backup workers: set mode to BackupSync, or set `choose: Never`
                  messageExpression: >-
                    '`choose: %s` needs backup workers, which mode %s does not allow: set mode to BackupSync,
                    or set `choose: Never`'.format([self.choose, self.mode])
                  fieldPath: .choose
                - rule: '!has(self.localSteps) || self.localSteps == 1 || self.mode != ''Async'''
                  message: >-
                    localSteps cannot be used with mode Async: set mode to BackupSync or Sync
                  messageExpression: >-
                    'localSteps cannot be used with mode Async: set mode to BackupSync or Sync (localSteps
                    is %d)'.format([self.localSteps])
                - rule: >-
                    !has(self.mirrorShards) || !self.mirrorShards || (has(self.shards) && self.shards
                    != 1)
                  message: >-
                    mirrorShards needs at least 2 shards, but shards is 1: set shards to 2 or more, or
                    remove mirrorShards
                - rule: >-
                    !has(self.shards) || self.shards != 'Auto' || !has(self.mirrorShards) || !self.mirrorShards
                  message: >-
                    `shards: Auto` is short for a number of shards with `mirrorShards: true`: remove mirrorShards,
                    or set shards to a number
                - rule: >-
                    !has(self.shards) || (self.shards == 1 || self.shards == 'Auto') || self.mode != 'Async'
                  message: >-
                    shards cannot be used with mode Async: set mode to BackupSync or Sync, or remove shards
                  messageExpression: >-
                    'shards cannot be used with mode Async: set mode to BackupSync or Sync, or remove
                    shards (it is %d)'.format([int(self.shards)])
                - rule: >-
                    !has(self.outerOptimizer) || (has(self.localSteps) && self.localSteps > 1)
                  message: >-
                    outerOptimizer requires local steps: set localSteps above 1, or remove outerOptimizer
                - rule: '!has(self.localState) || (has(self.localSteps) && self.localSteps > 1)'
                  message: >-
                    localState requires local steps: set localSteps above 1, or remove localState
                  messageExpression: >-
                    'localState requires local steps: set localSteps above 1, or remove localState (it
                    is %s)'.format([self.localState])
                properties:
                  mode:
                    description: >-
                      BackupSync averages the first N of the N + b gradients of each iteration. Sync waits
                      for all N (b = 0). Async applies each gradient as it arrives, unless it is older
                      than `maxStaleness`.
                    type: string
                    enum:
                    - BackupSync
                    - Sync
                    - Async
                    default: BackupSync
                  workers:
                    description: Number of gradients averaged in each iteration (N).
                    type: integer
                    minimum: 1
                    maximum: 1000
                  backupWorkers:
                    description: >-
                      Number of extra workers (b). Gradients that arrive after the first N are dropped,
                      unless `adaptiveWait` waits for them.
                    type: integer
                    minimum: 0
                    maximum: 1000
                    default: 0
                  shards:
                    description: >-
                      Number of parameter server shards (S), from 1 to 128. Each holds an equal part of
                      the parameters and of the optimizer state, and workers exchange tensors with all
                      shards directly. On a cluster, Auto starts one mirrored shard per worker (N + b),
                      counted when the job starts or resumes. It starts none in a local run, with a single
                      worker, with program.ddp or in mode Async. With 1, the aggregator holds all. Defaults
                      to Auto on a cluster, and the job gives those shards up if they would hold it up.
                      It gets none by default in a Kueue queue, without durable checkpoints, or if the
                      aggregator's template sets resources or placement and the shards' does not.
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - rule: >-
                        type(self) == int ? int(self) >= 1 && int(self) <= 128 : self == 'Auto'
                      message: must be Auto, or a number from 1 to 128
                  mirrorShards:
                    description: >-
                      Whether each shard's parameters and optimizer state are also kept on a second shard,
                      on another node, which takes over if the first is lost or slow. The job then loses
                      no iteration. Each shard holds twice the state, or three times while a lost shard
                      is replaced. Defaults to false. `shards: Auto` includes mirrors, unless this field
                      is false.
                    type: boolean
                  adaptiveWait:
                    description: >-
                      Whether an update may average up to N + b gradients. After the N-th, the aggregator
                      waits for others while that lowers the time per trained example, and for mini-batches
                      that are late because they are costly. Defaults to false, which averages exactly
                      N.
                    type: boolean
                  overlapForward:
                    description: >-
                      Whether a worker starts its forward pass while the parameters are still arriving.
                      Each worker first checks that the results are the same, and otherwise waits for
                      all parameters. Defaults to true, except with shared memory, several processes per
                      worker, or a script's own loader.
                    type: boolean
                  choose:
                    description: >-
                      Whether to look for a better split into workers and backups. After each window (`stragglers.window`),
                      Recommend reports a split that would be at least 5 % faster. Adapt moves N toward
                      it, by one per window and never below half of all workers. Defaults to Never.
                    type: string
                    enum:
                    - Never
                    - Recommend
                    - Adapt
                  localSteps:
                    description: >-
                      Number of optimizer steps (H) that each worker takes locally, with `training.optimizer`,
                      between two synchronizations. An iteration then averages the parameter changes of
                      N workers. Defaults to 1, which averages gradients.
                    type: integer
                    minimum: 1
                    maximum: 1000
                  localState:
                    description: >-
                      With localSteps, whether a worker keeps or resets its optimizer state at each synchronization.
                      Reset makes every run replayable, but some models need far more steps with it. Defaults
                      to Keep.
                    type: string
                    enum:
                    - Keep
                    - Reset
                  outerOptimizer:
                    description: >-
                      With localSteps, the optimizer that the aggregator applies to the mean of received
                      minus locally trained parameters. Defaults to SGD with lr 1 and Nesterov momentum
                      0.5.
                    type: object
                    required:
                    - lr
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      name:
                        description: Class name in `torch.optim`, such as SGD, AdamW or RMSprop.
                        type: string
                        maxLength: 128
                        default: SGD
                      lr:
                        description: >-
                          Learning rate. In `training.optimizer`, it is the rate for referenceWorkers
                          workers.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                      groups:
                        description: >-
                          Parameter groups with different arguments, such as no weight decay for norms
                          and biases.
                        type: array
                        maxItems: 1000
                        default: []
                        x-kubernetes-list-type: atomic
                        items:
                          description: >-
                            Optimizer arguments for the parameters whose names match. The first matching
                            group applies.
                          type: object
                          required:
                          - match
                          x-kubernetes-preserve-unknown-fields: true
                          properties:
                            match:
                              description: Glob patterns for parameter names, such as `*.bias` or `norm*`.
                              type: array
                              minItems: 1
                              maxItems: 1000
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 1024
                            name:
                              description: >-
                                A different `torch.optim` class for this group, such as AdamW alongside
                                Muon, which only trains matrices. It inherits only the learning rate.
                              type: string
                              maxLength: 128
                              nullable: true
                  maxStaleness:
                    description: >-
                      In mode Async, a gradient is dropped if its parameters are more than this many updates
                      old.
                    type: integer
                    minimum: 0
                    format: int64
                  belowQuorum:
                    description: What the job does while fewer than N workers are live.
                    type: object
                    default: {}
                    properties:
                      policy:
                        description: >-
                          Wait waits for replacements. Redistribute divides the N mini-batches of each
                          update among the live workers. Shrink continues with one mini-batch per live
                          worker. Fail fails the job at once. Defaults to Redistribute where the job allows
                          it, but to Wait with `clipNorm` and for a script.
                        type: string
                        enum:
                        - Wait
                        - Shrink
                        - Redistribute
                        - Fail
                      deadlineSeconds:
                        description: >-
                          With Wait, the job fails after this many seconds with fewer than N workers,
                          also before training starts. With Redistribute, training starts with fewer after
                          this long, and with Shrink, it shrinks after this long. With either, the job
                          fails after this long with fewer than `minimum`.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                        default: 600.0
                      minimum:
                        description: >-
                          With Redistribute or Shrink, the smallest number of workers with which training
                          continues.
                        type: integer
                        minimum: 1
                        format: int64
                        default: 1
                  droppedBatches:
                    description: >-
                      Requeue assigns the mini-batch of a dropped gradient to another worker. Discard
                      skips it, so up to b of every N + b mini-batches are never trained on. Defaults
                      to Requeue.
                    type: string
                    enum:
                    - Discard
                    - Requeue
                  maxRequeues:
                    description: >-
                      How many times a mini-batch is requeued after its worker was lost, before it is
                      skipped. Requeues of late mini-batches do not count.
                    type: integer
                    minimum: 1
                    maximum: 100
                    default: 3
                  abandonLate:
                    description: >-
                      Whether late workers stop computing their mini-batch at the next gradient bucket
                      or micro-batch.
                    type: boolean
                    default: true
                  skipPolicy:
                    description: >-
                      With program.ddp, which late workers may skip a backward pass. Throughput skips
                      only for a slow machine, and only if that lowers the time per trained example. IterationTime
                      lets any late worker skip, also one with a costly batch, which shortens iterations
                      at any price. Defaults to Throughput.
                    type: string
                    enum:
                    - Throughput
                    - IterationTime
                  nonFiniteLimit:
                    description: >-
                      Number of consecutive gradients with NaN or infinity after which the job fails as
                      Diverged.
                    type: integer
                    minimum: 1
                    format: int64
                    default: 10
                  wire:
                    description: Settings of the connection between the workers and the aggregator.
                    type: object
                    default: {}
                    properties:
                      dtype:
                        description: >-
                          Data type in which gradients are sent. Without compression, `float32` becomes
                          `float64` if most of the model's parameter values are float64.
                        type: string
                        enum:
                        - float64
                        - float32
                        - bfloat16
                        default: float32
                      compression:
                        description: >-
                          BFloat16 cuts traffic to a half in both directions, and Int8 to a quarter: gradients
                          are rounded, and parameters are sent as deltas. Both require dtype float32 and
                          disable shared memory. Defaults to None.
                        type: string
                        enum:
                        - None
                        - BFloat16
                        - Int8
                      chunkBytes:
                        description: >-
                          Maximum payload of one message, in bytes. Gradients are sent in chunks of this
                          size.
                        type: integer
                        minimum: 4096
                        maximum: 67108864
                        multipleOf: 64
                        default: 4194304
                      transport:
                        description: >-
                          Auto uses shared memory if all processes run on one host, and TCP otherwise.
                          Tcp and Ipc (a Unix socket, on one host only) never use shared memory.
                        type: string
                        enum:
                        - Auto
                        - Tcp
                        - Ipc
                        default: Auto
                      port:
                        description: >-
                          TCP port of the aggregator. 0 means a free port in local runs, and 5555 on a
                          cluster.
                        type: integer
                        minimum: 0
                        maximum: 65535
                        default: 0
                      heartbeatSeconds:
                        description: Seconds between a worker's heartbeats.
                        type: number
                        maximum: 60
                        minimum: 0
                        exclusiveMinimum: true
                        default: 1.0
                      timeoutSeconds:
                        description: >-
                          Seconds without a message after which a worker no longer counts as live.
                        type: number
                        maximum: 600
                        minimum: 0
                        exclusiveMinimum: true
                        default: 10.0
                      stallSeconds:
                        description: >-
                          Seconds without progress (sending a chunk, computing a micro-batch, or waiting
                          for the aggregator) after which a worker counts as hung. Workers also wait this
                          long for a silent aggregator, for example while it writes a checkpoint.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                        default: 600.0
              training:
                description: >-
                  Training length, batch size, optimizer, schedule and evaluation. It is optional with
                  program.ddp, where only threads may be set.
                type: object
                required: []
                x-kubernetes-validations:
                - rule: >-
                    [has(self.iterations), has(self.examples), has(self.epochs)].filter(given, given).size()
                    < 2
                  message: set exactly one of iterations, examples, epochs
                  messageExpression: >-
                    'set exactly one of iterations, examples, epochs (given: %s%s%s)'.format([has(self.iterations)
                    ? 'iterations: %d'.format([self.iterations]) : 'examples: %d'.format([self.examples]),
                    has(self.iterations) && has(self.examples) && has(self.epochs) ? ', examples: %d'.format([self.examples])
                    : '', has(self.epochs) ? ', epochs: %d'.format([self.epochs]) : ', examples: %d'.format([self.examples])])
                - rule: '!has(self.batchSize) || self.batchSize % self.accumulate == 0'
                  message: accumulate must divide batchSize
                  messageExpression: >-
                    'accumulate %d must divide batchSize %d'.format([self.accumulate, self.batchSize])
                - rule: >-
                    !has(self.minBatchSize) || !has(self.batchSize) || (self.minBatchSize <= self.batchSize
                    && self.batchSize <= 32768)
                  message: >-
                    batchSize must be between minBatchSize and 32768: change one of them, or remove minBatchSize
                  messageExpression: >-
                    'batchSize (%d) must be between minBatchSize (%d) and 32768: change one of them, or
                    remove minBatchSize'.format([self.batchSize, self.minBatchSize])
                properties:
                  iterations:
                    description: Number of updates after which the job ends.
                    type: integer
                    minimum: 1
                    format: int64
                  examples:
                    description: >-
                      Number of training examples after which the job ends. Only those of accepted gradients
                      count.
                    type: integer
                    minimum: 1
                    format: int64
                  epochs:
                    description: >-
                      Number of passes over the dataset or stream after which the job ends. Each pass
                      trains on every example, unless `droppedBatches` is Discard.
                    type: integer
                    minimum: 1
                    format: int64
                  stopWhen:
                    description: Stops the job early, based on an evaluation metric.
                    type: object
                    required:
                    - metric
                    x-kubernetes-validations:
                    - rule: has(self.below) || has(self.above) || has(self.noBetterFor)
                      message: set at least one of the fields `below`, `above` and `noBetterFor`
                    - rule: '!has(self.noBetterFor) || has(self.direction)'
                      message: >-
                        noBetterFor needs the field `direction`: set it to Minimize for a loss, or to
                        Maximize for an accuracy
                    properties:
                      metric:
                        description: Name of a metric that the program's `evaluate` returns.
                        type: string
                        minLength: 1
                        maxLength: 512
                      below:
                        description: Stop when the metric is below this value.
                        type: number
                      above:
                        description: Stop when the metric is above this value.
                        type: number
                      noBetterFor:
                        description: Stop after this many consecutive evaluations without an improvement.
                        type: integer
                        minimum: 1
                        format: int64
                      direction:
                        description: >-
                          With noBetterFor, whether lower (Minimize) or higher (Maximize) values are better.
                        type: string
                        enum:
                        - Minimize
                        - Maximize
                      by:
                        description: With noBetterFor, the amount that an improvement must exceed to count.
                        type: number
                        minimum: 0
                  initFrom:
                    description: >-
                      Path or object store URL (`s3://…`) of the initial weights: a safetensors file,
                      a `state_dict` saved by torch, or a directory with a checkpoint or a model, which
                      may be sharded. They are loaded with the model's `load_state_dict`, and the optimizer
                      starts fresh. On a cluster, a path must be absolute and on a volume of the aggregator's
                      pod template. A torch file may hold the weights under the key `state_dict`, `model_state_dict`
                      or `model`; its other objects are skipped, and no code in it is run. In a directory,
                      the job takes the latest checkpoint, or else the first of model.safetensors, its
                      shards, model-best.safetensors, pytorch_model.bin and its shards. If a directory
                      on a disk has none of these, the job takes the only one up to four levels below
                      it. The prefixes `module.` and `_orig_mod.` are added or removed as needed, and
                      tied weights may be saved under one name. Any other mismatch fails the job. The
                      job copies the weights to backupsync-initial.safetensors beside its checkpoints,
                      and stops reading the source after its first checkpoint.
                    type: string
                    minLength: 1
                    maxLength: 4096
                  frozenParameters:
                    description: >-
                      Where the parameters that are frozen at the start are kept. Synchronized, the default,
                      sends them to the aggregator, and saves them in checkpoints and model files. With
                      Local, every worker loads them itself and only random ones are sent and saved, as
                      suits the base model of LoRA; the program must not change them.
                    type: string
                    enum:
                    - Synchronized
                    - Local
                  batchSize:
                    description: Number of examples in the mini-batch of one worker.
                    type: integer
                    minimum: 1
                    format: int64
                  minBatchSize:
                    description: >-
                      Gives slower workers smaller mini-batches, down to this size, so that all finish
                      at the same time. The fastest workers keep batchSize. The dataset must have a length.
                      If unset, all sizes are equal. Half of batchSize or less also lets workers divide
                      the examples of missing ones evenly.
                    type: integer
                    minimum: 1
                    format: int64
                  accumulate:
                    description: >-
                      Number of micro-batches per mini-batch (gradient accumulation). It must divide batchSize.
                    type: integer
                    minimum: 1
                    format: int64
                    default: 1
                  maxLeftOut:
                    description: >-
                      Largest fraction of the job's examples that may be lost to unreadable examples,
                      and to mini-batches that crash their workers or give NaN or infinity; 0.01 by default.
                      All examples of such a mini-batch count. Beyond it the job fails with a checkpoint,
                      and can be resumed with a higher value.
                    type: number
                    minimum: 0
                    maximum: 1
                  seed:
                    description: >-
                      Random seed. Together with the mini-batch's index, it determines every random number
                      in the job.
                    type: integer
                    minimum: 0
                    format: int64
                    default: 0
                  optimizer:
                    description: >-
                      The optimizer. It runs in the aggregator or, with `aggregation.localSteps`, in each
                      worker. If unset, the job uses the one that the Program's method `optimizer` returns.
                    type: object
                    required:
                    - lr
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      name:
                        description: Class name in `torch.optim`, such as SGD, AdamW or RMSprop.
                        type: string
                        maxLength: 128
                        default: SGD
                      lr:
                        description: >-
                          Learning rate. In `training.optimizer`, it is the rate for referenceWorkers
                          workers.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                      groups:
                        description: >-
                          Parameter groups with different arguments, such as no weight decay for norms
                          and biases.
                        type: array
                        maxItems: 1000
                        default: []
                        x-kubernetes-list-type: atomic
                        items:
                          description: >-
                            Optimizer arguments for the parameters whose names match. The first matching
                            group applies.
                          type: object
                          required:
                          - match
                          x-kubernetes-preserve-unknown-fields: true
                          properties:
                            match:
                              description: Glob patterns for parameter names, such as `*.bias` or `norm*`.
                              type: array
                              minItems: 1
                              maxItems: 1000
                              x-kubernetes-list-type: atomic
                              items:
                                type: string
                                maxLength: 1024
                            name:
                              description: >-
                                A different `torch.optim` class for this group, such as AdamW alongside
                                Muon, which only trains matrices. It inherits only the learning rate.
                              type: string
                              maxLength: 128
                              nullable: true
                  schedule:
                    description: The learning-rate schedule. By default it spans the whole job.
                    type: object
                    required:
                    - name
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      name:
                        description: >-
                          Scheduler name, such as CosineAnnealingLR, OneCycleLR, StepLR or get_linear_schedule_with_warmup.
                        type: string
                        maxLength: 128
                  warmup:
                    description: Linear warm-up of the learning rate.
                    type: object
                    required:
                    - examples
                    properties:
                      examples:
                        description: >-
                          Number of training examples over which the learning rate rises to its full value.
                        type: integer
                        minimum: 1
                        format: int64
                      startFactor:
                        description: Initial learning rate, as a fraction of the full rate.
                        type: number
                        minimum: 0
                        maximum: 1
                        exclusiveMaximum: true
                        default: 0.0
                  scaling:
                    description: >-
                      How the learning rate scales with the number of gradients (k) in an update. Linear
                      multiplies it by k / referenceWorkers, and Sqrt by the square root of that. Adaptive
                      multiplies it by AdaScale's gain ratio, estimated from gradient noise (the square
                      root for a class without SGD in its name), and advances step-based schedules by
                      the same ratio.
                    type: string
                    enum:
                    - None
                    - Linear
                    - Sqrt
                    - Adaptive
                    default: None
                  referenceWorkers:
                    description: >-
                      Number of workers that `optimizer.lr` was tuned for; defaults to `aggregation.workers`.
                    type: integer
                    minimum: 1
                    format: int64
                  clipNorm:
                    description: Clips each worker's gradient to this global norm, before averaging.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                  clipMeanNorm:
                    description: >-
                      Clips the averaged gradient to this global norm, like `clip_grad_norm_` under DDP.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                  clipMeanValue:
                    description: >-
                      Clips each element of the averaged gradient to ± this value, like `clip_grad_value_`.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                  emaDecay:
                    description: >-
                      Decay of the exponential moving average of the parameters. If unset, no average
                      is kept. After t updates the decay is at most (1 + t) / (10 + t), so that the initial
                      parameters fade quickly.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                    maximum: 1
                    exclusiveMaximum: true
                  evaluation:
                    description: When the model is evaluated.
                    type: object
                    default: {}
                    properties:
                      everyIterations:
                        description: Iterations between evaluations; 0 evaluates only at the end.
                        type: integer
                        minimum: 0
                        format: int64
                        default: 0
                      everyEpochs:
                        description: Epochs between evaluations. The dataset must have a length.
                        type: integer
                        minimum: 1
                        format: int64
                      deadlineSeconds:
                        description: >-
                          Seconds after which an evaluation is aborted. It then has no result for `stopWhen`
                          or `checkpoint.best`. If unset, there is no limit.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                  device:
                    description: >-
                      Device to train on: auto, cpu, cuda or cuda:INDEX. Unless it is cpu, a pod with
                      a GPU must use it.
                    type: string
                    pattern: ^(auto|cpu|cuda(:[0-9]{1,4})?)$
                    default: auto
                  deterministic:
                    description: >-
                      Whether torch may use only deterministic algorithms, which a bit-exact replay needs
                      on a GPU. Steps may be slower, and an operation without such an algorithm raises
                      an error. Defaults to false.
                    type: boolean
                  autocast:
                    description: >-
                      Data type for `torch.autocast` in the forward pass and the loss, and in `evaluate`
                      if the model has half-precision parameters.
                    type: string
                    enum:
                    - None
                    - bfloat16
                    - float16
                    default: None
                  threads:
                    description: >-
                      Number of intra-op threads per worker process. Defaults to its share of the machine's
                      or pod's CPUs.
                    type: integer
                    minimum: 1
                    maximum: 1024
                  loader:
                    description: Data loader settings of each worker.
                    type: object
                    default: {}
                    properties:
                      workers:
                        description: >-
                          Number of loader processes. Each prefetches two batches. 0 loads them in the
                          worker process.
                        type: integer
                        minimum: 0
                        maximum: 64
                        default: 0
                      pinMemory:
                        description: Whether to use pinned memory for batches when the device is a GPU.
                        type: boolean
                        default: true
                      dropLast:
                        description: >-
                          Whether to drop the last mini-batch of an epoch if it has fewer than batchSize
                          examples. Batch normalization cannot train on a single example.
                        type: boolean
                        default: false
                      groupByLength:
                        description: >-
                          Whether examples of similar length are trained together, which saves padding
                          and waiting. The program's method `lengths(dataset)` must return the length
                          of each example, so the data cannot be a stream. Late mini-batches are requeued.
                          A resumed job must keep the value.
                        type: boolean
              checkpoint:
                description: Where and how often checkpoints are written.
                type: object
                default: {}
                properties:
                  path:
                    description: >-
                      Directory or object store URL (`s3://bucket/run`) for checkpoints and models. Locally
                      it is relative to the working directory of `backupsync run`, and defaults to the
                      job's state directory. On a cluster it is relative to the checkpoint volume, or
                      absolute and on a volume of the aggregator's pod template.
                    type: string
                    minLength: 1
                    maxLength: 4096
                  from:
                    description: >-
                      Warm-starts the job from an earlier job's parameters, and from its optimizer state
                      if that is compatible. The iteration count, the schedule and the data start at 0,
                      unless `continue` is set.
                    type: object
                    x-kubernetes-validations:
                    - rule: has(self.job) != (has(self.claim) || has(self.path))
                      message: >-
                        set either the field `job`, or at least one of the fields `claim` and `path`
                    properties:
                      job:
                        description: >-
                          Name of the job whose checkpoint is used. On a cluster, that job must be in
                          this namespace and have its checkpoints on its own claim; it may have been deleted
                          since. The new job waits while it is still training, unless `iteration` is set
                          and that claim is ReadWriteMany.
                        type: string
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                        minLength: 1
                        maxLength: 45
                      claim:
                        description: >-
                          On a cluster, a PersistentVolumeClaim in this namespace that holds checkpoints
                          or a model.
                        type: string
                        minLength: 1
                        maxLength: 253
                      path:
                        description: >-
                          A checkpoint directory, a model.safetensors file, or an object store URL. With
                          `claim`, the path is inside that volume. On a cluster without `claim`, it must
                          be absolute and on a volume of the aggregator's pod template.
                        type: string
                        minLength: 1
                        maxLength: 4096
                      iteration:
                        description: >-
                          The iteration of the checkpoint to start from; by default the latest. `backupsync
                          checkpoints` lists those that a job has kept.
                        type: integer
                        minimum: 0
                        format: int64
                      continue:
                        description: >-
                          Makes the job a branch, which also takes over the iteration, the optimizer,
                          the EMA, and the position in the schedule and in the data. It may change what
                          a resumed job may, and its length includes the source's iterations. It writes
                          its own checkpoints, and leaves the source untouched.
                        type: boolean
                  resumeFrom:
                    description: >-
                      On a cluster, the UID of an earlier job to continue, which may have been deleted
                      since. This job takes over its checkpoints, with the iteration, the schedule and
                      the position in the data. It needs the same name if they are on the job's claim,
                      and otherwise the same `path`. To continue such a job in turn, keep the first job's
                      UID. `submit --resume` sets it, and a local run ignores it.
                    type: string
                    pattern: ^[a-z0-9][a-z0-9-]*$
                    maxLength: 63
                  resumeIteration:
                    description: >-
                      Makes a resumed job go back to the checkpoint of this iteration, with its optimizer
                      state, schedule and position in the data. The later checkpoints are abandoned, and
                      deleted once the job has written a new one. Each value applies only once, so a restart
                      or a later resume continues from the latest checkpoint. On a cluster it needs `resumeFrom`.
                      `backupsync checkpoints` lists the iterations.
                    type: integer
                    minimum: 0
                    format: int64
                  changedData:
                    description: >-
                      What a resumed job or a branch does if its stream has changed, or it has a stream
                      in place of a dataset or the reverse. Refuse, the default, fails the job and leaves
                      the checkpoint as it is. Restart reads the new data from its start, with the same
                      weights, optimizer and schedule. It also begins the current epoch again if a dataset
                      has another length.
                    type: string
                    enum:
                    - Refuse
                    - Restart
                  everySeconds:
                    description: >-
                      Seconds between checkpoints, counted from the end of the previous one; by default
                      300, unless `everyIterations` is set. The current iteration completes first. If
                      the aggregator fails, at most about this much training is lost, plus the time to
                      write two checkpoints in the background. It can be edited while the job runs.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                  everyIterations:
                    description: >-
                      Iterations between checkpoints. With `everySeconds` as well, whichever comes first
                      applies. If the aggregator fails, at most this many are lost, or twice as many during
                      a background write. It can be edited while the job runs.
                    type: integer
                    minimum: 1
                    format: int64
                  keep:
                    description: Number of most recent checkpoints to keep.
                    type: integer
                    minimum: 1
                    format: int64
                    default: 3
                  keepEverySeconds:
                    description: >-
                      Also keeps a second series of `keep` checkpoints that are at least this many seconds
                      apart, so that the job can go back further. With `keep: 3` and 10800, the oldest
                      is six to nine hours old. The volume then needs room for twice as many checkpoints.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                  best:
                    description: Also saves the parameters of the best evaluation so far.
                    type: object
                    required:
                    - metric
                    - direction
                    properties:
                      metric:
                        description: Name of a metric that the program's `evaluate` returns.
                        type: string
                        minLength: 1
                        maxLength: 512
                      direction:
                        description: Whether lower (Minimize) or higher (Maximize) values are better.
                        type: string
                        enum:
                        - Minimize
                        - Maximize
                  retention:
                    description: >-
                      Whether the checkpoints are kept (Retain) or removed (Delete) when the job is deleted.
                    type: string
                    enum:
                    - Retain
                    - Delete
                    default: Retain
                  storage:
                    description: >-
                      On a cluster, the size of the volume that keeps the checkpoints and the model, such
                      as `10Gi`. It is short for a volumeClaimTemplate in the default StorageClass, which
                      is ReadWriteOnce, or ReadWriteMany with program.resumes. A job that has no other
                      place for its results gets the chart's `jobs.checkpointStorage`, 25Gi by default.
                      It can be raised at any time, which expands the volume if its StorageClass allows
                      that. A local run ignores it.
                    type: string
                    maxLength: 32
                    x-kubernetes-validations:
                    - rule: >-
                        self.matches('^(0*[1-9][0-9]*([.][0-9]+)?|0*[.]0*[1-9][0-9]*)([KMGTPE]i|[kMGTPE])$')
                      message: >-
                        must be a positive size with a Kubernetes unit, such as 500Mi, 10Gi or 1Ti
                  volumeClaimTemplate:
                    description: >-
                      On a cluster, the PersistentVolumeClaim (metadata and spec) to create for the checkpoints.
                      Use it instead of `storage` to choose a StorageClass or access modes. In a DDP job,
                      the claim holds the working directory of worker 0, to which the other workers' files
                      are copied at the end, or with ReadWriteMany that of all workers.
                    type: object
                    properties:
                      metadata:
                        description: Labels and annotations of the claim.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      spec:
                        description: Any field of a PersistentVolumeClaimSpec.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                  runDirectory:
                    description: >-
                      In a DDP job, the name of the working directory on the checkpoint volume; by default
                      the job's UID, or `resumeFrom`. `submit --replace` sets it to the earlier job's,
                      and `backupsync checkpoints` lists the other directories. An earlier job's directory
                      provides only its files: to continue a job, use `resumeFrom`.
                    type: string
                    pattern: ^[a-z0-9][a-z0-9-]*$
                    maxLength: 63
              trace:
                description: >-
                  Size limit of the trace, from which reports, plots and replays are built.
                type: object
                default: {}
                properties:
                  limitMebibytes:
                    description: >-
                      Maximum size of the trace in MiB; it never takes more than a quarter of the available
                      storage. At the limit, the oldest records are summarized: reports and plots still
                      cover the whole run, but a replay starts at a later checkpoint. 0 disables the trace
                      and the report.
                    type: integer
                    minimum: 0
                    maximum: 1048576
                    default: 64
              stragglers:
                description: Detection and remediation of persistently slow workers.
                type: object
                default: {}
                properties:
                  mode:
                    description: >-
                      Observe only reports stragglers. DryRun also reports the planned action. Enforce
                      restarts or replaces them. Defaults to Enforce on a cluster with Prometheus, outside
                      Kueue and under the rule BreakEven, and otherwise to Observe. That default replaces
                      no worker that would lose its position in the data, and restarts a DDP job only
                      if its script saves on SIGTERM. A job with only one worker accepts any mode, and
                      warns if the one that you set cannot act.
                    type: string
                    enum:
                    - Observe
                    - DryRun
                    - Enforce
                  rule:
                    description: >-
                      BreakEven replaces a slow worker once it has cost the job twice as much time as
                      a replacement costs. Threshold replaces only a worker that exceeds the thresholds
                      in slow, and needs more workers than minimumPeers. If unset, the job uses BreakEven,
                      unless it changes slow, late, patience or recovery, it is a DDP job without program.savesOnSigterm,
                      or its aggregation.mode is Async.
                    type: string
                    enum:
                    - BreakEven
                    - Threshold
                  replacementSeconds:
                    description: >-
                      Under the rule BreakEven, the time in seconds that a replacement is taken to cost.
                      If unset, it is the time for which a replacement stops training, and at least 30.
                      Only a DDP job stops training for a replacement.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                  window:
                    description: >-
                      The metrics window: the period over which the workers' step times are compared.
                    type: object
                    default: {}
                    properties:
                      iterations:
                        description: >-
                          Minimum number of iterations in a window, the period over which step times are
                          compared. Shorter windows detect stragglers sooner, but raise far more false
                          alarms.
                        type: integer
                        minimum: 4
                        format: int64
                        default: 60
                      seconds:
                        description: >-
                          Minimum duration in seconds of a window, the period over which step times are
                          compared. It must be long enough for Prometheus to scrape it.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                        default: 120.0
                      samples:
                        description: >-
                          Minimum number of timed mini-batches that a worker needs in a window to be evaluated.
                          One mini-batch in four is timed: it is computed to completion even when late.
                        type: integer
                        minimum: 1
                        format: int64
                        default: 5
                  slow:
                    description: >-
                      For the rule Threshold, the step times above which a worker is slow in a metrics
                      window.
                    type: object
                    default: {}
                    properties:
                      ratio:
                        description: >-
                          Threshold for a worker's busy time (its time per mini-batch), as a multiple
                          of the other workers' median.
                        type: number
                        maximum: 100
                        minimum: 1
                        exclusiveMinimum: true
                        default: 1.5
                      deviations:
                        description: >-
                          Threshold for a worker's step time, in robust standard deviations (1.4826 ×
                          MAD) above the other workers' median. It prevents false alarms when step times
                          vary widely by nature.
                        type: number
                        minimum: 0
                        maximum: 100
                        default: 3.0
                      floorSeconds:
                        description: >-
                          Threshold for a worker's step time, in seconds above the other workers' median.
                          It prevents false alarms when iterations take only milliseconds.
                        type: number
                        minimum: 0
                        default: 0.01
                  late:
                    description: >-
                      How often a slow worker's gradient must also be among the last to arrive.
                    type: object
                    default: {}
                    properties:
                      minimum:
                        description: >-
                          Lower bound of the threshold for how often a slow worker's gradient must also
                          be among the last to arrive, as a fraction of iterations.
                        type: number
                        minimum: 0
                        maximum: 1
                        exclusiveMaximum: true
                        default: 0.5
                      factor:
                        description: >-
                          Threshold for how often a slow worker's gradient must also be among the last
                          to arrive, as a multiple of how often a healthy worker's is.
                        type: number
                        maximum: 100
                        minimum: 0
                        exclusiveMinimum: true
                        default: 1.5
                      maximum:
                        description: >-
                          Upper bound of the threshold for how often a slow worker's gradient must also
                          be among the last to arrive, as a fraction of iterations. With many backup workers,
                          the threshold would otherwise reach 1 and never be exceeded.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                        maximum: 1
                        exclusiveMaximum: true
                        default: 0.9
                  patience:
                    description: >-
                      Number of consecutive metrics windows in which a worker must be slow to count as
                      a straggler.
                    type: object
                    default: {}
                    properties:
                      withSlack:
                        description: >-
                          Consecutive metrics windows in which a worker must be slow to count as a straggler
                          while at most b workers are slow, so that the backup workers still cover for
                          them.
                        type: integer
                        minimum: 1
                        maximum: 1000
                        default: 6
                      withoutSlack:
                        description: >-
                          Consecutive metrics windows in which a worker must be slow to count as a straggler
                          while more than b workers are slow, so that every iteration waits for one of
                          them.
                        type: integer
                        minimum: 1
                        maximum: 1000
                        default: 3
                  recovery:
                    description: When a straggler counts as recovered.
                    type: object
                    default: {}
                    properties:
                      ratio:
                        description: >-
                          To recover, a straggler's step time must stay below this multiple of the other
                          workers' median. It must be lower than slow.ratio, to prevent flapping. If another
                          threshold in `slow` is higher, it is reduced in the same proportion.
                        type: number
                        maximum: 100
                        minimum: 1
                        exclusiveMinimum: true
                        default: 1.2
                      windows:
                        description: >-
                          Consecutive healthy metrics windows after which a straggler has recovered, or
                          paused restarts and replacements resume.
                        type: integer
                        minimum: 1
                        maximum: 1000
                        default: 2
                  warmUpWindows:
                    description: >-
                      Number of metrics windows before a worker's speed is judged, the first of which
                      is always partial. The count restarts when the worker starts, restarts or takes
                      over from one that it replaces, and for all workers when the aggregator restarts
                      or N or b changes.
                    type: integer
                    minimum: 1
                    maximum: 1000
                    default: 3
                  minimumPeers:
                    description: >-
                      Minimum number of other workers that a worker must be compared with for the thresholds
                      in `slow` to apply.
                    type: integer
                    minimum: 2
                    maximum: 1000
                    default: 4
                  cooldown:
                    description: >-
                      The pause between two remediations (restarts or replacements) of the same rank.
                    type: object
                    default: {}
                    properties:
                      seconds:
                        description: >-
                          Seconds after a rank's first restart or replacement before it may get another.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                        default: 600.0
                      factor:
                        description: >-
                          Factor by which the pause between a rank's restarts or replacements grows with
                          each further one.
                        type: number
                        minimum: 1
                        maximum: 100
                        default: 2.0
                      maximumSeconds:
                        description: Longest pause in seconds between a rank's restarts or replacements.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                        default: 7200.0
                  budget:
                    description: >-
                      Limits the number of restarts and replacements of slow workers within a sliding
                      period.
                    type: object
                    default: {}
                    properties:
                      perRank:
                        description: >-
                          Maximum number of restarts and replacements of one slow rank within `periodSeconds`.
                        type: integer
                        minimum: 1
                        maximum: 100
                        default: 3
                      perJob:
                        description: >-
                          Maximum number of restarts and replacements of slow workers in the whole job
                          within `periodSeconds`.
                        type: integer
                        minimum: 1
                        maximum: 100
                        default: 10
                      periodSeconds:
                        description: >-
                          Length in seconds of the sliding period within which restarts and replacements
                          of slow workers are counted.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                        default: 21600.0
                  breaker:
                    description: >-
                      Pauses restarts and replacements of slow workers while the whole job is slow.
                    type: object
                    default: {}
                    properties:
                      share:
                        description: >-
                          Restarts and replacements of slow workers pause while more than this fraction
                          of all workers, and more than b + 1, are slow. It must be below 0.5, at which
                          the median itself would be slow.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                        maximum: 0.5
                        exclusiveMaximum: true
                        default: 0.4
                      slowdown:
                        description: >-
                          Restarts and replacements of slow workers pause when iterations take this many
                          times their usual time and no single worker is slow.
                        type: number
                        maximum: 100
                        minimum: 1
                        exclusiveMinimum: true
                        default: 1.5
                  restartFirst:
                    description: >-
                      Whether to restart a straggler in place before replacing it, while backup workers
                      cover for all slow workers. A restart keeps the node and takes only seconds. The
                      rule BreakEven tries one only if the process, rather than its node, seems to be
                      the cause.
                    type: boolean
                    default: true
                  surge:
                    description: >-
                      Settings for replacements, which start before the slow worker is stopped.
                    type: object
                    default: {}
                    properties:
                      pendingSeconds:
                        description: >-
                          Seconds that a replacement may wait for a node before it is withdrawn and the
                          old pod is kept. An in-place restart that takes longer counts as unsuccessful.
                          In any mode, a worker that has not joined after this long while others train
                          is replaced. The time that a new pod gets to start is derived from it.
                        type: number
                        minimum: 0
                        exclusiveMinimum: true
                        default: 300.0
                  staleSeconds:
                    description: >-
                      Metrics older than this many seconds, or this far in the future, are ignored. Use
                      about two scrape intervals.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                    default: 60.0
                  annotateNodes:
                    description: >-
                      On a cluster, whether to annotate the nodes on which stragglers were detected, for
                      other tools to read. The annotation is removed once the node is no longer suspected
                      of being slow. Requires stragglers.annotateNodes in the Helm chart.
                    type: boolean
                    default: false
              runPolicy:
                description: Suspension, retries, deadlines and cleanup.
                type: object
                default: {}
                properties:
                  suspend:
                    description: >-
                      Stops all workers while true. When set back to false, training resumes from the
                      checkpoint. A job that would lose its progress refuses, such as a DDP job without
                      `program.resumes`.
                    type: boolean
                    default: false
                  suspendGraceSeconds:
                    description: >-
                      Seconds that a suspension waits for the current iteration, or for an aggregator
                      that does not answer. A checkpoint that is being written gets up to an hour more.
                      The workers of a DDP job have this long to exit in a suspension, and before a restart
                      unless a rank has crashed or hangs.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                    default: 60.0
                  backoffLimit:
                    description: >-
                      Number of crashes of one rank, or of the aggregator, that the job tolerates before
                      it fails. The count resets after 10 minutes and 10 gradients of training. In a DDP
                      job, it limits the number of restarts, and the count falls by one for every six
                      hours of training. Evictions, preemptions and lost nodes do not count, unless a
                      DDP job has not trained since its previous restart.
                    type: integer
                    minimum: 0
                    format: int64
                    default: 6
                  activeDeadlineSeconds:
                    description: >-
                      Seconds that the job may run before it fails. Time spent suspended does not count.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                  afterLoopSeconds:
                    description: >-
                      Seconds that a script may keep running after training has ended. After that the
                      job fails, but the model is kept. If unset, there is no limit.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                  hangTimeoutSeconds:
                    description: >-
                      In a DDP job, seconds that ranks may wait for a rank that is alive but stuck. After
                      that all workers restart if program.resumes is set, and otherwise the job fails.
                      It must exceed the script's longest evaluation or save. If unset, only the timeout
                      of the script's process group applies.
                    type: number
                    minimum: 10
                  ttlSecondsAfterFinished:
                    description: >-
                      Seconds after which a finished job is deleted. If unset, it is never deleted automatically.
                    type: integer
                    minimum: 0
                    format: int64
                  cleanPodPolicy:
                    description: >-
                      Which pods are deleted when the job finishes. With Running, the workers of a DDP
                      job are only terminated, so that their logs remain.
                    type: string
                    enum:
                    - None
                    - Running
                    - All
                    default: Running
                  managedBy:
                    description: >-
                      Name of another controller that manages this job. The BackupSync operator then ignores
                      it.
                    type: string
                    minLength: 1
                    maxLength: 63
                  nodeLostGraceSeconds:
                    description: >-
                      On a cluster, seconds after which the pods on an unreachable node are force-deleted
                      and replaced.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                    default: 30.0
                  pendingDeadlineSeconds:
                    description: >-
                      On a cluster, seconds that training may wait for pods that cannot start (unschedulable,
                      missing image) before the job fails.
                    type: number
                    minimum: 0
                    exclusiveMinimum: true
                    default: 3600.0
              security:
                description: Encryption of the traffic between the workers and the aggregator.
                type: object
                default: {}
                properties:
                  encryption:
                    description: Curve encrypts and authenticates every message (CurveZMQ).
                    type: string
                    enum:
                    - None
                    - Curve
                    default: None
              worker:
                description: Process count and pod template of the workers.
                type: object
                default: {}
                properties:
                  template:
                    description: >-
                      A PodTemplateSpec (metadata and spec), all of which is passed on to the pods.
                    type: object
                    properties:
                      metadata:
                        description: >-
                          Labels and annotations of the pods. The operator's own take precedence.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      spec:
                        description: Any field of a PodSpec.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                  processes:
                    description: >-
                      Number of processes per worker, from 1 to 64. They share its mini-batch and use
                      one GPU each. Auto starts one for each GPU that the template requests. Defaults
                      to 1, whatever the number of GPUs.
                    x-kubernetes-int-or-string: true
                    x-kubernetes-validations:
                    - rule: 'type(self) == int ? int(self) >= 1 && int(self) <= 64 : self == ''Auto'''
                      message: must be Auto, or a number from 1 to 64
                  installBackupSync:
                    description: >-
                      Installs BackupSync when a worker's pod starts, so that the template can name any
                      image with Python 3.11 to 3.15 and torch 2.6 or newer. An init container brings
                      the packages, so no network is needed. program.requirements implies it.
                    type: boolean
              aggregator:
                description: Pod template of the aggregator.
                type: object
                default: {}
                properties:
                  template:
                    description: >-
                      A PodTemplateSpec (metadata and spec), all of which is passed on to the pods.
                    type: object
                    properties:
                      metadata:
                        description: >-
                          Labels and annotations of the pods. The operator's own take precedence.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      spec:
                        description: Any field of a PodSpec.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
              shard:
                description: Pod template of the shards, if aggregation.shards is Auto or above 1.
                type: object
                properties:
                  template:
                    description: >-
                      A PodTemplateSpec (metadata and spec), all of which is passed on to the pods.
                    type: object
                    properties:
                      metadata:
                        description: >-
                          Labels and annotations of the pods. The operator's own take precedence.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      spec:
                        description: Any field of a PodSpec.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
              chief:
                description: >-
                  No longer supported: a new job that sets it is refused, with the upgrade step.
                type: object
                properties:
                  template:
                    description: >-
                      A PodTemplateSpec (metadata and spec), all of which is passed on to the pods.
                    type: object
                    properties:
                      metadata:
                        description: >-
                          Labels and annotations of the pods. The operator's own take precedence.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      spec:
                        description: Any field of a PodSpec.
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
          status:
            description: The observed state of the job. Only the operator writes it.
            type: object
            default:
              observedGeneration: 0
              state: Pending
              message: no operator has reconciled this job yet
            properties:
              observedGeneration:
                description: The metadata.generation that this status reflects.
                type: integer
                format: int64
              state:
                description: The lifecycle phase of the job. The conditions give the details.
                type: string
                enum:
                - Pending
                - Queued
                - Running
                - Suspended
                - Succeeded
                - Failed
              message:
                description: A one-line explanation of the job's state.
                type: string
                maxLength: 32768
              conditions:
                description: >-
                  The job's conditions, such as Accepted, Ready, Suspended, Succeeded and Failed. Ready
                  is omitted while the job is suspended. Stalled is present, and True, only if the job
                  cannot make progress without intervention.
                type: array
                maxItems: 32
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - type
                items:
                  description: One aspect of the job's state.
                  type: object
                  required:
                  - type
                  - status
                  - lastTransitionTime
                  - reason
                  - message
                  properties:
                    type:
                      description: >-
                        The condition type, such as Accepted, Ready, Suspended, Succeeded, Failed or Stalled.
                      type: string
                      maxLength: 316
                    status:
                      description: Whether the condition holds.
                      type: string
                      enum:
                      - 'True'
                      - 'False'
                      - Unknown
                    observedGeneration:
                      description: The metadata.generation that the condition is based on.
                      type: integer
                      format: int64
                    lastTransitionTime:
                      description: When the condition's status last changed.
                      type: string
                      format: date-time
                    reason:
                      description: A machine-readable reason in CamelCase.
                      type: string
                      minLength: 1
                      maxLength: 1024
                    message:
                      description: A human-readable explanation.
                      type: string
                      maxLength: 32768
              startTime:
                description: When the operator first started the job.
                type: string
                format: date-time
              completionTime:
                description: When the job succeeded or failed.
                type: string
                format: date-time
              replicas:
                description: >-
                  The effective N, which follows spec.aggregation.workers once enough workers have joined.
                  Used by the scale subresource.
                type: integer
              selector:
                description: Label selector of the worker pods, for the scale subresource.
                type: string
                maxLength: 4096
              operatorVersion:
                description: Version of the operator that wrote this status.
                type: string
                maxLength: 128
              defaults:
                description: >-
                  The values that the job got for unset fields when it started or resumed, by their path
                  below spec. A field that has been set since then overrides its value here.
                type: object
                properties:
                  checkpoint.storage:
                    description: The default of spec.checkpoint.storage.
                    type: string
                    maxLength: 32
                  checkpoint.everySeconds:
                    description: The default of spec.checkpoint.everySeconds.
                    type: number
                  aggregation.droppedBatches:
                    description: The default of spec.aggregation.droppedBatches.
                    type: string
                    maxLength: 32
                  aggregation.shards:
                    description: The default of spec.aggregation.shards.
                    x-kubernetes-int-or-string: true
                  aggregation.overlapForward:
                    description: The default of spec.aggregation.overlapForward.
                    type: boolean
                  aggregation.belowQuorum.policy:
                    description: The default of spec.aggregation.belowQuorum.policy.
                    type: string
                    maxLength: 32
                  stragglers.mode:
                    description: The default of spec.stragglers.mode.
                    type: string
                    maxLength: 32
              images:
                description: >-
                  The job's images, fixed when it started or resumed, so that an operator upgrade does
                  not mix versions within a job.
                type: object
                properties:
                  worker:
                    description: Image of the worker container.
                    type: string
                    maxLength: 4096
                  aggregator:
                    description: >-
                      Image of the aggregator container, and the default image of the shards.
                    type: string
                    maxLength: 4096
                  shard:
                    description: Image of the shard container, if the shards' template names one.
                    type: string
                    maxLength: 4096
                  installer:
                    description: >-
                      Image of the init container that brings BackupSync, if the job has one.
                    type: string
                    maxLength: 4096
              chief:
                description: >-
                  What a job with a chief has stored about it. The operator no longer writes it.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              workers:
                description: Worker counts by state.
                type: object
                properties:
                  desired:
                    description: Number of workers that should be running (N + b).
                    type: integer
                  live:
                    description: Number of workers that are connected to the aggregator.
                    type: integer
                  running:
                    description: Number of worker pods that are running.
                    type: integer
                  pending:
                    description: Number of worker pods that have not started yet.
                    type: integer
                  failed:
                    description: Number of worker pods that have failed and still exist.
                    type: integer
                  succeeded:
                    description: Number of worker pods that have completed successfully.
                    type: integer
                  ready:
                    description: Live workers out of desired workers, such as 6/6.
                    type: string
                    maxLength: 32
              aggregator:
                description: The current aggregator (the parameter server).
                type: object
                properties:
                  epoch:
                    description: >-
                      The aggregator's attempt number, which rises each time it is replaced. Workers reject
                      lower ones.
                    type: integer
                    format: int64
                  pod:
                    description: Name of the aggregator's pod.
                    type: string
                    maxLength: 253
                  node:
                    description: The node that the pod runs on.
                    type: string
                    maxLength: 253
                  ready:
                    description: Whether the aggregator is responding.
                    type: boolean
                  crashes:
                    description: Total number of aggregator crashes in this job.
                    type: integer
                    format: int64
                  losses:
                    description: >-
                      Total number of disruptions (pod deleted or evicted, node lost), which do not count
                      as crashes.
                    type: integer
                    format: int64
              ranks:
                description: >-
                  The state and history of each rank. The operator never resets the totals.
                type: array
                maxItems: 1000
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - rank
                items:
                  description: 'The worker at one rank: its pod and its failure history.'
                  type: object
                  required:
                  - rank
                  properties:
                    rank:
                      description: The worker's rank, starting at 0.
                      type: integer
                    device:
                      description: >-
                        The device that holds the worker's model: cpu, or the indexes and the name of
                        its GPUs.
                      type: string
                      maxLength: 1024
                    skippedRatio:
                      description: >-
                        In a DDP job, the fraction of its backward passes that this rank skipped because
                        it was late, across all restarts.
                      type: number
                    batchSize:
                      description: >-
                        The worker's current batch size, if the job gives slower workers smaller batches.
                      type: integer
                      format: int64
                    attempt:
                      description: >-
                        The worker's attempt number, which rises with each replacement, and with each
                        restart of a DDP job's ranks. A pod is named after its first attempt.
                      type: integer
                      format: int64
                    pod:
                      description: Name of the worker's pod.
                      type: string
                      maxLength: 253
                    node:
                      description: The node that the pod runs on.
                      type: string
                      maxLength: 253
                    phase:
                      description: 'State of the pod: Pending, Running, Exited or Absent.'
                      type: string
                      maxLength: 1024
                    crashes:
                      description: >-
                        Crashes that count toward backoffLimit. Resets after 10 minutes of training.
                      type: integer
                      format: int64
                    crashesTotal:
                      description: Total number of crashes at this rank.
                      type: integer
                      format: int64
                    losses:
                      description: >-
                        Total number of disruptions (pod deleted, node lost), which do not count as crashes.
                      type: integer
                      format: int64
                    evictions:
                      description: >-
                        Total number of this worker's pods that were evicted, preempted or shut down with
                        their node.
                      type: integer
                      format: int64
                    restarts:
                      description: Total number of restarts in place, within the same pod.
                      type: integer
                      format: int64
                    slow:
                      description: Whether the worker was flagged as a straggler and has not recovered.
                      type: boolean
                    verdict:
                      description: >-
                        Latest health assessment: Healthy, Slow, Straggler, Recovering, Uncertain or WarmingUp.
                      type: string
                      maxLength: 32
                    busyRatio:
                      description: >-
                        The worker's median time per mini-batch divided by that of its peers, in the latest
                        metrics window.
                      type: number
                    cause:
                      description: >-
                        Where a slow worker spends its time: data (loading), compute, push (sending gradients),
                        contention (waiting for a CPU) or throttling (by its CPU limit).
                      type: string
                      maxLength: 32
                    lostSeconds:
                      description: >-
                        The time that a slow worker has cost the job since it became slow. It includes
                        lost capacity that caused no delay, thanks to a backup worker, a skipped backward
                        pass or a smaller batch.
                      type: number
                    reason:
                      description: >-
                        Explanation of the worker's health verdict, including why no action was taken.
                        Not set for a healthy worker.
                      type: string
                      maxLength: 512
                    decision:
                      description: >-
                        The part of `reason` that says why a straggler is not restarted or replaced now.
                      type: string
                      maxLength: 1024
              shards:
                description: >-
                  The state and history of each shard. With `shards: Auto`, the job keeps this number
                  of shards until it is suspended.
                type: array
                maxItems: 128
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - index
                items:
                  description: >-
                    The parameter server shard at one index: its pod, its timing and its failure history.
                  type: object
                  required:
                  - index
                  properties:
                    index:
                      description: The shard's index, starting at 0.
                      type: integer
                      format: int64
                    parameterBytes:
                      description: Size of the shard's part of the parameters, without optimizer state.
                      type: integer
                      format: int64
                    stepSeconds:
                      description: >-
                        Median time that the shard needs to average its gradients and step its optimizer.
                      type: number
                    delaySeconds:
                      description: >-
                        Median time per iteration by which the shard is behind the other shards.
                      type: number
                    slow:
                      description: >-
                        Whether the shard persistently delays iterations. Backup workers cannot compensate
                        for that.
                      type: boolean
                    attempt:
                      description: >-
                        The shard's attempt number, which rises each time it is replaced. Its pod is named
                        JOB-shard-INDEX-ATTEMPT.
                      type: integer
                      format: int64
                    pod:
                      description: Name of the shard's pod.
                      type: string
                      maxLength: 253
                    node:
                      description: The node that the pod runs on.
                      type: string
                      maxLength: 253
                    phase:
                      description: 'State of the pod: Pending, Running, Exited or Absent.'
                      type: string
                      maxLength: 1024
                    state:
                      description: >-
                        The shard's state, as the running aggregator reports it: Waiting (for its parameters),
                        Live, Leaving or Lost.
                      type: string
                      maxLength: 1024
                    servedBy:
                      description: >-
                        The index of the shard that now serves this shard's parameters to the workers.
                        Set if the shards hold copies of each other's parameters.
                      type: integer
                      format: int64
                    mirroredBy:
                      description: >-
                        The index of the shard that holds a second, up-to-date copy of this shard's parameters,
                        if one does.
                      type: integer
                      format: int64
                    crashesTotal:
                      description: Total number of crashes of this shard, over all its pods.
                      type: integer
                      format: int64
                    losses:
                      description: >-
                        Total number of disruptions (pod deleted, node lost), which do not count as crashes.
                      type: integer
                      format: int64
                    evictions:
                      description: >-
                        Total number of this shard's pods that were evicted, preempted or shut down with
                        their node.
                      type: integer
                      format: int64
              progress:
                description: >-
                  Training progress. Updates are rate-limited, so it may lag behind the Prometheus metrics
                  by seconds.
                type: object
                properties:
                  iteration:
                    description: Number of updates applied so far.
                    type: integer
                    format: int64
                  etaSeconds:
                    description: >-
                      Estimated seconds until training ends, at the current rate. Unset if the job's length
                      is unknown, and while it is not training.
                    type: number
                  loss:
                    description: Mean training loss of the gradients accepted in the last iteration.
                    type: number
                  gradientNorm:
                    description: >-
                      Mean norm of the gradients accepted in the last iteration, before clipping.
                    type: number
                  best:
                    description: >-
                      The best evaluation so far, by the metric that the manifest selects. Its parameters
                      are in model-best.safetensors.
                    type: object
                    properties:
                      metric:
                        description: Name of the metric that evaluations are compared by.
                        type: string
                        maxLength: 512
                      direction:
                        description: Minimize or Maximize.
                        type: string
                        maxLength: 64
                      value:
                        description: Value of the metric.
                        type: number
                      iteration:
                        description: The iteration whose parameters were evaluated.
                        type: integer
                        format: int64
                  noiseScale:
                    description: >-
                      Gradient noise scale, if known: the number of mini-batches beyond which averaging
                      more gains little.
                    type: object
                    properties:
                      value:
                        description: The estimate, in mini-batches.
                        type: number
                      error:
                        description: Standard error of the estimate.
                        type: number
                  examples:
                    description: Number of training examples applied so far.
                    type: integer
                    format: int64
                  dataEpochs:
                    description: >-
                      Number of passes over the dataset so far. Unset for a stream, and in a DDP job.
                    type: number
                  checkpointIteration:
                    description: Iteration of the latest checkpoint, from which training would resume.
                    type: integer
                    format: int64
                  evaluation:
                    description: The metrics of the latest evaluation, if it returned any.
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  evaluationIteration:
                    description: The iteration whose parameters produced `evaluation`.
                    type: integer
                    format: int64
                  metrics:
                    description: >-
                      The metrics that the program logged last, averaged over the accepted gradients.
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  skippedRatio:
                    description: >-
                      In a DDP job, the fraction of all backward passes that slow workers skipped, so
                      that the others need not wait.
                    type: number
                  savedSeconds:
                    description: >-
                      In a DDP job, the estimated time saved over plain DDP. Without backup workers, what
                      one would have saved.
                    type: number
                  untrained:
                    description: >-
                      In a DDP job that has trained, how many examples were in the backward passes that
                      it has skipped.
                    type: object
                    properties:
                      count:
                        description: >-
                          The examples that were not trained on. An example counts each time that it is
                          skipped.
                        type: integer
                        format: int64
                      total:
                        description: The examples of all backward passes, including the skipped ones.
                        type: integer
                        format: int64
                      unit:
                        description: >-
                          What `count` and `total` count: examples, or mini-batches if their number of
                          examples is unknown.
                        type: string
                        maxLength: 1024
                      incomplete:
                        description: >-
                          Whether earlier iterations are missing, because the job's trace was lost with
                          an aggregator.
                        type: boolean
                  timeBreakdown:
                    description: >-
                      How much of the training time the ranks have spent waiting, for which ranks, and
                      why.
                    type: object
                    properties:
                      seconds:
                        description: The training time that was analyzed.
                        type: number
                      waitingRatio:
                        description: >-
                          The fraction of the training time for which the other ranks waited for the last
                          one, on average.
                        type: number
                      communicationRatio:
                        description: >-
                          The fraction of the training time that communication took after the last rank
                          was ready.
                        type: number
                      loadingRatio:
                        description: >-
                          The fraction of the training time for which a typical rank waited for its own
                          data.
                        type: number
                      gcRatio:
                        description: >-
                          The fraction of the training time in which all ranks collected garbage together.
                        type: number
                      checkpointRatio:
                        description: >-
                          The fraction of the training time for which the workers waited for the aggregator's
                          checkpoints.
                        type: number
                      evaluationRatio:
                        description: >-
                          The fraction of the training time for which training paused for evaluations.
                        type: number
                      missingWorkersRatio:
                        description: >-
                          The fraction of the training time in which the live workers computed the mini-batches
                          of missing ones.
                        type: number
                      findings:
                        description: >-
                          The reasons why ranks waited for one another or were all delayed, the costliest
                          first.
                        type: array
                        maxItems: 16
                        x-kubernetes-list-type: atomic
                        items:
                          description: >-
                            The reasons why ranks waited for one another or were all delayed, the costliest
                            first.
                          type: object
                          properties:
                            cause:
                              description: >-
                                Why the workers waited. One of compute (a slow machine), contention (for
                                CPUs), throttling, push (network), data, batches (of uneven size), gc,
                                extra (work of only one rank) and unknown; or, for a delay that all workers
                                have, communication, evaluation, checkpoints or missing (workers).
                              type: string
                              maxLength: 1024
                            ratio:
                              description: >-
                                The fraction of the training time that was spent waiting because of this
                                cause.
                              type: number
                            ranks:
                              description: >-
                                Up to 16 of the ranks that were waited for. Empty if no rank stands out.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                description: >-
                                  Up to 16 of the ranks that were waited for. Empty if no rank stands
                                  out.
                                type: integer
                                format: int64
                            nodes:
                              description: Up to 16 nodes of the ranks that were waited for.
                              type: array
                              maxItems: 16
                              x-kubernetes-list-type: atomic
                              items:
                                description: Up to 16 nodes of the ranks that were waited for.
                                type: string
                                maxLength: 1024
                            message:
                              description: Which ranks the job waited for, and why, in words.
                              type: string
                              maxLength: 1024
                            remedy:
                              description: >-
                                The suggested fix for this waiting. Empty if the evidence fits several
                                causes.
                              type: string
                              maxLength: 1024
                            hiddenRatio:
                              description: >-
                                The fraction of the job's capacity that slow workers lost without making
                                it wait, through dropped gradients, skipped backward passes or smaller
                                batches.
                              type: number
                      slowWorkers:
                        description: >-
                          Up to 16 of the workers that are confirmed to be slow now, the costliest first.
                        type: array
                        maxItems: 16
                        x-kubernetes-list-type: atomic
                        items:
                          description: >-
                            Up to 16 of the workers that are confirmed to be slow now, the costliest first.
                          type: object
                          properties:
                            rank:
                              description: The worker's rank.
                              type: integer
                              format: int64
                            attempt:
                              description: The slow worker's attempt number, which rises with each replacement.
                              type: integer
                              format: int64
                            cause:
                              description: >-
                                Why the worker is slow: compute, contention (for CPUs), throttling, push
                                (its network) or data.
                              type: string
                              maxLength: 1024
                            slowdown:
                              description: >-
                                The factor by which the worker is slower than the faster workers, on equal
                                inputs.
                              type: number
                            seconds:
                              description: >-
                                How long the worker has been slow, less half of the time for which it
                                was fast in between.
                              type: number
                            lostSeconds:
                              description: >-
                                The seconds that the worker has cost the job while it was slow, including
                                work lost to its dropped gradients, skipped backward passes or smaller
                                batches.
                              type: number
                            isConfirmed:
                              description: >-
                                Whether the worker has been slow for long enough to report: for a minute
                                and three blocks of up to 20 iterations, or for four minutes.
                              type: boolean
                      slowWorkerSeconds:
                        description: The time by which slow workers have lengthened the job.
                        type: number
                      hiddenSeconds:
                        description: >-
                          The work that slow workers have lost without making the job wait, as when their
                          gradients were dropped. It is their lost time divided by the number of ranks.
                        type: number
                  hang:
                    description: >-
                      The current hang of a DDP job. It is set once ranks have waited for another for
                      a minute and far longer than an iteration takes, or while they wait for a frozen
                      or unreachable worker.
                    type: object
                    properties:
                      cause:
                        description: >-
                          Stuck (in the script's code), DataLoader, OutOfData, Exited, Mismatch (of collectives),
                          StuckGpu, Unresponsive (the rank's process does not answer), Silent (its whole
                          worker is frozen or unreachable) or Unknown.
                        type: string
                        maxLength: 1024
                      seconds:
                        description: How long no rank has made progress.
                        type: number
                      ranks:
                        description: >-
                          Up to 16 of the ranks that the others wait for in a hung DDP job, as the script's
                          process group numbers them. Empty if unknown.
                        type: array
                        maxItems: 16
                        x-kubernetes-list-type: atomic
                        items:
                          description: >-
                            Up to 16 of the ranks that the others wait for in a hung DDP job, as the script's
                            process group numbers them. Empty if unknown.
                          type: integer
                          format: int64
                      workers:
                        description: The workers that run the ranks for which the others wait.
                        type: array
                        maxItems: 16
                        x-kubernetes-list-type: atomic
                        items:
                          description: The workers that run the ranks for which the others wait.
                          type: integer
                          format: int64
                      message:
                        description: >-
                          The ranks that the others wait for, with their nodes and source lines, and the
                          collective in which the others wait.
                        type: string
                        maxLength: 1024
                      remedy:
                        description: What to do about the hang. Empty if the facts fit several causes.
                        type: string
                        maxLength: 1024
                  standstillNote:
                    description: >-
                      What the job waits for, after a minute without progress. In a DDP job, the source
                      line at which each rank is, if none waits for another. This may be normal, so it
                      is no hang, and `runPolicy.hangTimeoutSeconds` ignores it.
                    type: string
                    maxLength: 1024
                  catchingUp:
                    description: >-
                      Which workers are still fast-forwarding their streaming dataset past the data that
                      the job has already used, and how far they are.
                    type: string
                    maxLength: 1024
                  iterations:
                    description: >-
                      Number of updates that the whole job will have, exact or estimated, if known.
                    type: integer
                    format: int64
                  percent:
                    description: Percentage of the training that is complete, from 0 to 100.
                    type: number
                  iterationsPerSecond:
                    description: Recent number of iterations per second.
                    type: number
                  windowIterations:
                    description: >-
                      The value of stragglers.window.iterations that the aggregator uses, for the period
                      over which step times are compared.
                    type: integer
                    format: int64
                  windowSeconds:
                    description: >-
                      The value of stragglers.window.seconds that the aggregator uses, for the period
                      over which step times are compared.
                    type: number
                  lastUpdateTime:
                    description: When these values were recorded.
                    type: string
                    format: date-time
                  rate:
                    description: Iterations per second as text, such as 8.9/s.
                    type: string
                    maxLength: 64
                  remaining:
                    description: The value of etaSeconds as text, such as 3h20m.
                    type: string
                    maxLength: 64
              jobTime:
                description: >-
                  How the job has spent its time since it began to train, without suspensions and queues.
                type: object
                properties:
                  trainingSeconds:
                    description: >-
                      The time that was neither spent waiting for slow workers nor in restarts.
                    type: number
                  slowWorkerSeconds:
                    description: The time that was spent waiting for slow workers.
                    type: number
                  restartSeconds:
                    description: >-
                      The time for which the job stood still while a replica was replaced or restarted.
                    type: number
                  hiddenSeconds:
                    description: >-
                      The capacity lost to slow workers without delaying the job, thanks to a backup worker,
                      a skipped backward pass or a smaller batch, as the equivalent running time of the
                      whole job. It is part of the training time.
                    type: number
                  repeatedSeconds:
                    description: >-
                      The time of the iterations that were lost by a return to a checkpoint, and had to
                      be computed again. It is part of the training time and of the waiting for slow workers.
                      A return that checkpoint.resumeIteration has asked for does not count.
                    type: number
              stragglerRule:
                description: The rule that decides when a slow worker is replaced.
                type: object
                properties:
                  name:
                    description: >-
                      The rule that decides when a slow worker is replaced: BreakEven (once it has cost
                      the job twice as much time as a replacement would) or Threshold (once its step times
                      persistently exceed stragglers.slow).
                    type: string
                    maxLength: 1024
                  reason:
                    description: Why the job uses this rule for replacing slow workers.
                    type: string
                    maxLength: 1024
                  priceSeconds:
                    description: >-
                      Under the rule BreakEven, the training time that replacing a worker is taken to
                      cost. A slow worker is replaced once it has cost the job twice as much.
                    type: number
                  missedSavingSeconds:
                    description: >-
                      Under the rule BreakEven in the modes Observe and DryRun, the time that replacing
                      slow workers (mode Enforce) would have saved so far.
                    type: number
              remarks:
                description: Warnings about problems that do not stop training.
                type: array
                maxItems: 16
                x-kubernetes-list-type: atomic
                items:
                  description: One warning.
                  type: object
                  required:
                  - reason
                  - message
                  properties:
                    reason:
                      description: A machine-readable reason, the same as in the corresponding event.
                      type: string
                      maxLength: 64
                    message:
                      description: What happened and how to fix it.
                      type: string
                      maxLength: 1024
              slow:
                description: Number of workers that are persistently slow.
                type: integer
              decisions:
                description: >-
                  The operator's latest decisions, oldest first. `backupsync explain --all` shows them.
                type: array
                maxItems: 20
                x-kubernetes-list-type: atomic
                items:
                  description: One decision.
                  type: object
                  required:
                  - time
                  - text
                  properties:
                    time:
                      description: When the decision was made.
                      type: string
                      format: date-time
                    text:
                      description: What was decided, and why.
                      type: string
                      maxLength: 4096
              memory:
                description: >-
                  The operator's internal state, which it stores before acting on it. The format is not
                  a public interface; do not edit it.
                type: object
                x-kubernetes-preserve-unknown-fields: true
