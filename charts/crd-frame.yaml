# The handwritten parts of the CRD: names, printer columns, validation rules and parts of the status.
# `make docs` merges them with the Python models into charts/backupsync/files/crd.yaml.
# In a rule or its message, $NAME stands for a text that crd_rules.py defines.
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
    shortNames: [bsj]
    categories: [all]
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
            # Existing jobs are exempt, so that the operator can report the problem in their status.
            - rule: self.metadata.name.matches('^[a-z]') || has(self.status)
              message: metadata.name must begin with a letter, because the job's Service is named after it
              fieldPath: .metadata.name
            # A stored job with a chief must stay valid, or its status and finalizers could not be written. That is also
            # why the rules of `spec` and `program` exempt it.
            - rule: "!has(self.spec.program.chief) || !self.spec.program.chief || has(self.status)"
              message: $UPGRADE_STEP
              fieldPath: .spec.program.chief
            - rule: "!has(self.spec.chief) || has(self.status)"
              message: $UPGRADE_STEP
              fieldPath: .spec.chief
            - rule: >-
                !has(self.spec.program.chief) || !self.spec.program.chief ||
                (has(oldSelf.spec.program.chief) && oldSelf.spec.program.chief)
              message: $UPGRADE_STEP
              fieldPath: .spec.program.chief
            - rule: "!has(self.spec.chief) || has(oldSelf.spec.chief)"
              message: $UPGRADE_STEP
              fieldPath: .spec.chief
            # crd_rules.py adds the rules for a stragglers.mode that can never act.
            # Mutable fields: aggregation.workers, aggregation.backupWorkers, stragglers, runPolicy, the checkpoint
            # intervals and a larger checkpoint.storage at any time; templates and the fields that say so while
            # suspended; everything in a job that was not accepted and has never started.
            - rule: >-
                self.spec.program == oldSelf.spec.program || $NEVER_ACCEPTED
              message: >-
                program cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.program
            - rule: >-
                (has(self.spec.training) == has(oldSelf.spec.training) && (!has(self.spec.training) ||
                self.spec.training == oldSelf.spec.training)) || $NEVER_ACCEPTED
              message: >-
                training cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.training
            - rule: >-
                $SAME_FIXED_CHECKPOINT_FIELDS || $NEVER_ACCEPTED
              message: >-
                checkpoint cannot be changed once the job exists, except for checkpoint.everySeconds,
                checkpoint.everyIterations and a larger checkpoint.storage. $NEW_JOB
              fieldPath: .spec.checkpoint
            - rule: >-
                !has(oldSelf.spec.checkpoint.storage) || (has(self.spec.checkpoint.storage) &&
                !quantity(self.spec.checkpoint.storage).isLessThan(quantity(oldSelf.spec.checkpoint.storage)))
                || $NEVER_ACCEPTED
              message: >-
                checkpoint.storage can only grow, because Kubernetes cannot shrink a volume
              fieldPath: .spec.checkpoint.storage
            - rule: >-
                !has(self.spec.checkpoint.storage) || $OLD_STORAGE != '' || !has(self.status) ||
                !has(self.status.startTime) || $FULLY_SUSPENDED || $NEVER_ACCEPTED
              message: >-
                checkpoint.storage can be added to a job without a volume only while the job is suspended: set
                runPolicy.suspend to true, and wait until the job's state is Suspended
              fieldPath: .spec.checkpoint.storage
            - rule: >-
                self.spec.security == oldSelf.spec.security || $NEVER_ACCEPTED
              message: >-
                security cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.security
            - rule: >-
                self.spec.aggregation.mode == oldSelf.spec.aggregation.mode || $NEVER_ACCEPTED
              message: >-
                aggregation.mode cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.mode
            - rule: >-
                (self.spec.aggregation.belowQuorum.deadlineSeconds ==
                oldSelf.spec.aggregation.belowQuorum.deadlineSeconds &&
                self.spec.aggregation.belowQuorum.minimum == oldSelf.spec.aggregation.belowQuorum.minimum) ||
                $NEVER_ACCEPTED
              message: >-
                aggregation.belowQuorum cannot be changed once the job exists, except for its policy. $NEW_JOB
              fieldPath: .spec.aggregation.belowQuorum
            - rule: $NEW_POLICY == $OLD_POLICY || $FULLY_SUSPENDED || $NEVER_ACCEPTED
              message: >-
                aggregation.belowQuorum.policy can be changed only while the job is suspended: set
                runPolicy.suspend to true, and wait until the job's state is Suspended
              fieldPath: .spec.aggregation.belowQuorum.policy
            - rule: $NEW_DROPPED_BATCHES == $OLD_DROPPED_BATCHES || $FULLY_SUSPENDED || $NEVER_ACCEPTED
              message: >-
                aggregation.droppedBatches can be changed only while the job is suspended: set runPolicy.suspend
                to true, and wait until the job's state is Suspended
              fieldPath: .spec.aggregation.droppedBatches
            - rule: >-
                (has(self.spec.aggregation.choose) ? self.spec.aggregation.choose : 'Never') ==
                (has(oldSelf.spec.aggregation.choose) ? oldSelf.spec.aggregation.choose : 'Never') ||
                $NEVER_ACCEPTED
              message: >-
                aggregation.choose cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.choose
            - rule: >-
                (has(self.spec.aggregation.skipPolicy) ? self.spec.aggregation.skipPolicy : 'Throughput') ==
                (has(oldSelf.spec.aggregation.skipPolicy) ? oldSelf.spec.aggregation.skipPolicy : 'Throughput')
                || $NEVER_ACCEPTED
              message: >-
                aggregation.skipPolicy cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.skipPolicy
            - rule: >-
                self.spec.aggregation.maxRequeues == oldSelf.spec.aggregation.maxRequeues || $NEVER_ACCEPTED
              message: >-
                aggregation.maxRequeues cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.maxRequeues
            - rule: >-
                self.spec.aggregation.abandonLate == oldSelf.spec.aggregation.abandonLate || $NEVER_ACCEPTED
              message: >-
                aggregation.abandonLate cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.abandonLate
            - rule: >-
                self.spec.aggregation.nonFiniteLimit == oldSelf.spec.aggregation.nonFiniteLimit ||
                $NEVER_ACCEPTED
              message: >-
                aggregation.nonFiniteLimit cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.nonFiniteLimit
            - rule: >-
                self.spec.aggregation.wire == oldSelf.spec.aggregation.wire || $NEVER_ACCEPTED
              message: >-
                aggregation.wire cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.wire
            - rule: >-
                (has(self.spec.aggregation.maxStaleness) == has(oldSelf.spec.aggregation.maxStaleness) &&
                (!has(self.spec.aggregation.maxStaleness) || self.spec.aggregation.maxStaleness ==
                oldSelf.spec.aggregation.maxStaleness)) || $NEVER_ACCEPTED
              message: >-
                aggregation.maxStaleness cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.maxStaleness
            - rule: >-
                (has(self.spec.aggregation.localSteps) == has(oldSelf.spec.aggregation.localSteps) &&
                (!has(self.spec.aggregation.localSteps) || self.spec.aggregation.localSteps ==
                oldSelf.spec.aggregation.localSteps)) || $NEVER_ACCEPTED
              message: >-
                aggregation.localSteps cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.localSteps
            - rule: >-
                (has(self.spec.aggregation.localState) == has(oldSelf.spec.aggregation.localState) &&
                (!has(self.spec.aggregation.localState) || self.spec.aggregation.localState ==
                oldSelf.spec.aggregation.localState)) || $NEVER_ACCEPTED
              message: >-
                aggregation.localState cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.localState
            - rule: >-
                (has(self.spec.aggregation.outerOptimizer) == has(oldSelf.spec.aggregation.outerOptimizer) &&
                (!has(self.spec.aggregation.outerOptimizer) || self.spec.aggregation.outerOptimizer ==
                oldSelf.spec.aggregation.outerOptimizer)) || $NEVER_ACCEPTED
              message: >-
                aggregation.outerOptimizer cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.aggregation.outerOptimizer
            - rule: >-
                (has(self.spec.runPolicy.managedBy) == has(oldSelf.spec.runPolicy.managedBy) &&
                (!has(self.spec.runPolicy.managedBy) || self.spec.runPolicy.managedBy ==
                oldSelf.spec.runPolicy.managedBy)) || $NEVER_ACCEPTED
              message: >-
                runPolicy.managedBy cannot be changed once the job exists. $NEW_JOB
              fieldPath: .spec.runPolicy.managedBy
            - rule: >-
                self.spec.worker == oldSelf.spec.worker || self.spec.runPolicy.suspend ||
                oldSelf.spec.runPolicy.suspend || $NEVER_ACCEPTED
              message: >-
                worker.template and worker.processes can be changed only while the job is suspended: set
                runPolicy.suspend to true first
              fieldPath: .spec.worker
            - rule: >-
                self.spec.aggregator == oldSelf.spec.aggregator || self.spec.runPolicy.suspend ||
                oldSelf.spec.runPolicy.suspend || $NEVER_ACCEPTED
              message: >-
                aggregator.template can be changed only while the job is suspended: set runPolicy.suspend to
                true first
              fieldPath: .spec.aggregator
            - rule: >-
                (has(self.spec.shard) == has(oldSelf.spec.shard) && (!has(self.spec.shard) || self.spec.shard ==
                oldSelf.spec.shard)) || self.spec.runPolicy.suspend || oldSelf.spec.runPolicy.suspend ||
                $NEVER_ACCEPTED
              message: >-
                shard.template can be changed only while the job is suspended: set runPolicy.suspend to true
                first
              fieldPath: .spec.shard
            # Unlike a template, S must wait until the suspension is complete: the last checkpoint is read from the
            # shards, and a suspension can be refused or withdrawn.
            - rule: $NEW_SHARDS == $OLD_SHARDS || $FULLY_SUSPENDED || $NEVER_ACCEPTED
              message: >-
                aggregation.shards can be changed only while the job is suspended: set runPolicy.suspend to
                true, and wait until the job's state is Suspended
              fieldPath: .spec.aggregation.shards
            - rule: >-
                (has(self.spec.aggregation.mirrorShards) ? self.spec.aggregation.mirrorShards :
                $NEW_SHARDS == 'Auto') ==
                (has(oldSelf.spec.aggregation.mirrorShards) ? oldSelf.spec.aggregation.mirrorShards :
                $OLD_SHARDS == 'Auto') ||
                $FULLY_SUSPENDED || $NEVER_ACCEPTED
              message: >-
                aggregation.mirrorShards can be changed only while the job is suspended: set runPolicy.suspend
                to true, and wait until the job's state is Suspended
              fieldPath: .spec.aggregation.mirrorShards
            - rule: >-
                (has(self.spec.aggregation.adaptiveWait) && self.spec.aggregation.adaptiveWait) ==
                (has(oldSelf.spec.aggregation.adaptiveWait) && oldSelf.spec.aggregation.adaptiveWait) ||
                $FULLY_SUSPENDED || $NEVER_ACCEPTED
              message: >-
                aggregation.adaptiveWait can be changed only while the job is suspended: set runPolicy.suspend
                to true, and wait until the job's state is Suspended
              fieldPath: .spec.aggregation.adaptiveWait
            - rule: $NEW_OVERLAP_FORWARD == $OLD_OVERLAP_FORWARD || $FULLY_SUSPENDED || $NEVER_ACCEPTED
              message: >-
                aggregation.overlapForward can be changed only while the job is suspended: set runPolicy.suspend
                to true, and wait until the job's state is Suspended
              fieldPath: .spec.aggregation.overlapForward
            - rule: >-
                !has(self.spec.program.ddp) || !self.spec.program.ddp ||
                self.spec.aggregation.workers + self.spec.aggregation.backupWorkers ==
                oldSelf.spec.aggregation.workers + oldSelf.spec.aggregation.backupWorkers ||
                !has(self.status) || !has(self.status.startTime) ||
                (oldSelf.spec.runPolicy.suspend && has(self.status.state) && self.status.state == 'Suspended')
              message: >-
                with program.ddp, workers + backupWorkers is the size of the script's process group, and cannot
                change while the job runs: set runPolicy.suspend to true, and wait until the job's state is
                Suspended
              fieldPath: .spec.aggregation.workers
          required: [spec]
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
              required: [program, aggregation]
              # crd_rules.py adds the rules of backupsync/spec/features.py: here, to `program` and to `aggregation`.
              x-kubernetes-validations:
                - rule: >-
                    (has(self.program.ddp) && self.program.ddp) ||
                    (has(self.program.chief) && self.program.chief) || has(self.training)
                  message: "is required: Training length, batch size, optimizer, schedule and evaluation."
                  fieldPath: .training
                - rule: >-
                    (has(self.program.ddp) && self.program.ddp) ||
                    (has(self.program.chief) && self.program.chief) || !has(self.training) ||
                    has(self.training.batchSize)
                  message: "is required: Number of examples in the mini-batch of one worker."
                  fieldPath: .training.batchSize
                - rule: >-
                    (has(self.program.ddp) && self.program.ddp) ||
                    (has(self.program.chief) && self.program.chief) || !has(self.training) ||
                    !has(self.program.script) || has(self.training.optimizer)
                  message: >-
                    training.optimizer is required for a script that calls backupsync.join(): set it, such as
                    to {name: AdamW, lr: 0.001}, or write a Program with the method `optimizer`
                - rule: >-
                    (has(self.program.ddp) && self.program.ddp) ||
                    (has(self.program.chief) && self.program.chief) || !has(self.training) ||
                    has(self.training.iterations) || has(self.training.examples) || has(self.training.epochs)
                  message: "set exactly one of iterations, examples, epochs (given: none)"
                  fieldPath: .training
                - rule: >-
                    !has(self.training) || !(has(self.training.stopWhen) || has(self.checkpoint.best)) ||
                    self.training.evaluation.everyIterations > 0 || has(self.training.evaluation.everyEpochs)
                  message: >-
                    training.stopWhen and checkpoint.best need evaluations: set
                    training.evaluation.everyIterations or everyEpochs
                - rule: "!(has(self.training) && has(self.training.initFrom) && has(self.checkpoint.from))"
                  message: "training.initFrom and checkpoint.from both name initial weights: set only one"
                # The operator checks Auto, because a rule cannot read a template.
                - rule: >-
                    !has(self.training) || !has(self.training.minBatchSize) ||
                    self.training.minBatchSize % ((!has(self.worker.processes) || self.worker.processes == 'Auto' ||
                    int(self.worker.processes) < 2 ? 1 : int(self.worker.processes)) * self.training.accumulate) == 0
                  message: >-
                    training.minBatchSize must be a multiple of worker.processes times training.accumulate,
                    because a worker splits each mini-batch evenly among its processes and accumulation steps
                  messageExpression: >-
                    'training.minBatchSize (%d) must be a multiple of worker.processes times training.accumulate
                    (%d), because a worker splits each mini-batch evenly among its processes and accumulation
                    steps'.format([self.training.minBatchSize, (!has(self.worker.processes) ||
                    self.worker.processes == 'Auto' ? 1 : int(self.worker.processes)) * self.training.accumulate])
                - rule: >-
                    !has(self.worker.processes) || self.worker.processes == 'Auto' ||
                    int(self.worker.processes) < 2 || !has(self.training) || !has(self.training.batchSize) ||
                    self.training.batchSize % (int(self.worker.processes) * self.training.accumulate) == 0
                  message: >-
                    worker.processes times training.accumulate must divide training.batchSize, because a
                    worker splits each mini-batch evenly among its processes and accumulation steps
                  messageExpression: >-
                    'worker.processes (%d) times training.accumulate (%d) must divide training.batchSize (%d),
                    because a worker splits each mini-batch evenly among its processes and accumulation
                    steps'.format([int(self.worker.processes), self.training.accumulate,
                    self.training.batchSize])
                - rule: >-
                    !has(self.worker.processes) || !has(self.training) || !self.training.device.startsWith('cuda:') ||
                    self.worker.processes == 1
                  message: >-
                    training.device names a single GPU, but each process of a worker (worker.processes) needs
                    its own: set device to auto
                  messageExpression: >-
                    "training.device names a single GPU, but each process of a worker (worker.processes) needs
                    its own: set device to auto (it is %s)".format([self.training.device])
                # Not under `stragglers`: the API server would check the rules against its empty default.
                - rule: self.stragglers.window.samples * 4 <= self.stragglers.window.iterations
                  message: >-
                    samples is too high for a window of so few iterations: only one mini-batch in 4
                    is timed
                  messageExpression: >-
                    'samples (%d) is too high for iterations (%d): only one mini-batch in 4 is timed, so
                    iterations must be at least %d'.format([self.stragglers.window.samples,
                    self.stragglers.window.iterations, self.stragglers.window.samples * 4])
                  fieldPath: .stragglers.window
                - rule: self.stragglers.late.minimum <= self.stragglers.late.maximum
                  message: >-
                    minimum must not exceed maximum
                  messageExpression: >-
                    'minimum %s must not exceed maximum %s'.format([self.stragglers.late.minimum,
                    self.stragglers.late.maximum])
                  fieldPath: .stragglers.late
                - rule: self.stragglers.patience.withoutSlack <= self.stragglers.patience.withSlack
                  message: >-
                    withoutSlack must not exceed withSlack: a straggler must be handled at least as quickly
                    when no spare backup workers remain as when some do
                  messageExpression: >-
                    'withoutSlack (%d) must not exceed withSlack (%d): a straggler must be handled at least as
                    quickly when no spare backup workers remain as when some
                    do'.format([self.stragglers.patience.withoutSlack, self.stragglers.patience.withSlack])
                  fieldPath: .stragglers.patience
                - rule: self.stragglers.cooldown.seconds <= self.stragglers.cooldown.maximumSeconds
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
                    replacements than the whole job'.format([self.stragglers.budget.perRank,
                    self.stragglers.budget.perJob])
                  fieldPath: .stragglers.budget
                - rule: self.stragglers.cooldown.maximumSeconds <= self.stragglers.budget.periodSeconds
                  message: >-
                    cooldown.maximumSeconds must not exceed budget.periodSeconds, because restarts and
                    replacements are remembered only for that period
                  messageExpression: >-
                    'cooldown.maximumSeconds (%s) must not exceed budget.periodSeconds (%s), because restarts
                    and replacements are remembered only for that
                    period'.format([self.stragglers.cooldown.maximumSeconds,
                    self.stragglers.budget.periodSeconds])
                  fieldPath: .stragglers
                - rule: self.stragglers.recovery.ratio < self.stragglers.slow.ratio
                  message: >-
                    recovery.ratio must be below slow.ratio, or a straggler would count as recovered while it
                    is still slow
                  messageExpression: >-
                    'recovery.ratio (%s) must be below slow.ratio (%s), or a straggler would count as
                    recovered while it is still slow'.format([self.stragglers.recovery.ratio,
                    self.stragglers.slow.ratio])
                  fieldPath: .stragglers
              properties:
                program:
                  x-kubernetes-validations:
                    - rule: >-
                        !has(self.ddp) || !self.ddp || (!has(self.entrypoint) && has(self.script) != has(self.module))
                      message: with ddp, set exactly one of script (path) and module, and no entrypoint
                    - rule: >-
                        !has(self.module) || (has(self.ddp) && self.ddp) || (has(self.chief) && self.chief)
                      message: "module requires ddp: set ddp to true, or set script instead"
                    - rule: >-
                        (has(self.ddp) && self.ddp) || has(self.module) || has(self.entrypoint) != has(self.script)
                      message: set exactly one of entrypoint (module:Class) and script (path)
                aggregation:
                  x-kubernetes-validations:
                    - rule: self.workers + self.backupWorkers <= 1000
                      message: "workers and backupWorkers must add up to at most 1000"
                      messageExpression: >-
                        'workers %d and backupWorkers %d add up to %d, but a job runs at most 1000
                        workers'.format([self.workers, self.backupWorkers, self.workers + self.backupWorkers])
                    - rule: self.belowQuorum.minimum <= self.workers
                      message: belowQuorum.minimum must not exceed workers
                      messageExpression: >-
                        'belowQuorum.minimum (%d) must not exceed workers
                        (%d)'.format([self.belowQuorum.minimum, self.workers])
                    - rule: self.wire.timeoutSeconds >= 2.0 * self.wire.heartbeatSeconds
                      message: >-
                        timeoutSeconds must be at least twice heartbeatSeconds, or a single late heartbeat
                        would remove a healthy worker
                      messageExpression: >-
                        'timeoutSeconds %s must be at least twice heartbeatSeconds %s, or a single late
                        heartbeat would remove a healthy worker'.format([self.wire.timeoutSeconds,
                        self.wire.heartbeatSeconds])
                      fieldPath: .wire
                    - rule: self.wire.stallSeconds >= self.wire.timeoutSeconds
                      message: >-
                        stallSeconds must be at least timeoutSeconds, because workers report progress less
                        often than they send heartbeats
                      messageExpression: >-
                        'stallSeconds %s must be at least timeoutSeconds %s, because workers report progress
                        less often than they send heartbeats'.format([self.wire.stallSeconds,
                        self.wire.timeoutSeconds])
                      fieldPath: .wire
                  properties:
                    shards:
                      x-kubernetes-validations:
                        - rule: "type(self) == int ? int(self) >= 1 && int(self) <= 128 : self == 'Auto'"
                          message: must be Auto, or a number from 1 to 128
                    outerOptimizer:
                      properties:
                        groups:
                          x-kubernetes-list-type: atomic
                          items:
                            properties:
                              match:
                                x-kubernetes-list-type: atomic
                              name:
                                nullable: true
                training:
                  required: []
                  x-kubernetes-validations:
                    - rule: >-
                        [has(self.iterations), has(self.examples), has(self.epochs)].filter(given,
                        given).size() < 2
                      message: set exactly one of iterations, examples, epochs
                      messageExpression: >-
                        'set exactly one of iterations, examples, epochs (given:
                        %s%s%s)'.format([has(self.iterations) ? 'iterations: %d'.format([self.iterations]) :
                        'examples: %d'.format([self.examples]), has(self.iterations) && has(self.examples) &&
                        has(self.epochs) ? ', examples: %d'.format([self.examples]) : '', has(self.epochs) ?
                        ', epochs: %d'.format([self.epochs]) : ', examples: %d'.format([self.examples])])
                    - rule: "!has(self.batchSize) || self.batchSize % self.accumulate == 0"
                      message: accumulate must divide batchSize
                      messageExpression: >-
                        'accumulate %d must divide batchSize %d'.format([self.accumulate, self.batchSize])
                    - rule: >-
                        !has(self.minBatchSize) || !has(self.batchSize) ||
                        (self.minBatchSize <= self.batchSize && self.batchSize <= 32768)
                      message: >-
                        batchSize must be between minBatchSize and 32768: change one of them, or remove minBatchSize
                      messageExpression: >-
                        'batchSize (%d) must be between minBatchSize (%d) and 32768: change one of them, or remove
                        minBatchSize'.format([self.batchSize, self.minBatchSize])
                  properties:
                    stopWhen:
                      x-kubernetes-validations:
                        - rule: has(self.below) || has(self.above) || has(self.noBetterFor)
                          message: >-
                            set at least one of the fields `below`, `above` and `noBetterFor`
                        - rule: "!has(self.noBetterFor) || has(self.direction)"
                          message: >-
                            noBetterFor needs the field `direction`: set it to Minimize for a loss, or to
                            Maximize for an accuracy
                    optimizer:
                      properties:
                        groups:
                          x-kubernetes-list-type: atomic
                          items:
                            properties:
                              match:
                                x-kubernetes-list-type: atomic
                              name:
                                nullable: true
                checkpoint:
                  properties:
                    from:
                      x-kubernetes-validations:
                        - rule: "has(self.job) != (has(self.claim) || has(self.path))"
                          message: >-
                            set either the field `job`, or at least one of the fields `claim` and `path`
                    storage:
                      x-kubernetes-validations:
                        - rule: self.matches('^(0*[1-9][0-9]*([.][0-9]+)?|0*[.]0*[1-9][0-9]*)([KMGTPE]i|[kMGTPE])$')
                          message: must be a positive size with a Kubernetes unit, such as 500Mi, 10Gi or 1Ti
                    volumeClaimTemplate:
                      properties:
                        metadata:
                          description: Labels and annotations of the claim.
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        spec:
                          description: Any field of a PersistentVolumeClaimSpec.
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                worker:
                  properties:
                    processes:
                      x-kubernetes-validations:
                        - rule: "type(self) == int ? int(self) >= 1 && int(self) <= 64 : self == 'Auto'"
                          message: must be Auto, or a number from 1 to 64
                    template:
                      properties:
                        metadata:
                          description: Labels and annotations of the pods. The operator's own take precedence.
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        spec:
                          description: Any field of a PodSpec.
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                aggregator: &role
                  properties:
                    template:
                      properties:
                        metadata:
                          description: Labels and annotations of the pods. The operator's own take precedence.
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        spec:
                          description: Any field of a PodSpec.
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                shard: *role
                chief: *role
            status:
              description: The observed state of the job. Only the operator writes it.
              type: object
              # Without a default, rollout tools would consider a job without a status complete.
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
                  enum: [Pending, Queued, Running, Suspended, Succeeded, Failed]
                message:
                  description: A one-line explanation of the job's state.
                  type: string
                  maxLength: 32768
                conditions:
                  description: >-
                    The job's conditions, such as Accepted, Ready, Suspended, Succeeded and Failed. Ready is
                    omitted while the job is suspended. Stalled is present, and True, only if the job cannot
                    make progress without intervention.
                  type: array
                  maxItems: 32
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    description: One aspect of the job's state.
                    type: object
                    required: [type, status, lastTransitionTime, reason, message]
                    properties:
                      type:
                        description: The condition type, such as Accepted, Ready, Suspended, Succeeded, Failed or Stalled.
                        type: string
                        maxLength: 316
                      status:
                        description: Whether the condition holds.
                        type: string
                        enum: ["True", "False", Unknown]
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
                    The values that the job got for unset fields when it started or resumed, by their path below
                    spec. A field that has been set since then overrides its value here.
                  type: object  # crd.py adds the fields of backupsync/spec/defaults.py
                images:
                  description: >-
                    The job's images, fixed when it started or resumed, so that an operator upgrade does not mix
                    versions within a job.
                  type: object
                  properties:
                    worker:
                      description: Image of the worker container.
                      type: string
                      maxLength: 4096
                    aggregator:
                      description: Image of the aggregator container, and the default image of the shards.
                      type: string
                      maxLength: 4096
                    shard:
                      description: Image of the shard container, if the shards' template names one.
                      type: string
                      maxLength: 4096
                    installer:
                      description: Image of the init container that brings BackupSync, if the job has one.
                      type: string
                      maxLength: 4096
                chief:
                  description: What a job with a chief has stored about it. The operator no longer writes it.
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                # The next seven get their fields from backupsync/protocol/status_fields.py. Listed here are only the deviations
                # from the defaults in crd.py (null removes a key), and the fields that only kubectl shows.
                workers:
                  properties:
                    desired: {format: null}
                    live: {format: null}
                    running: {format: null}
                    pending: {format: null}
                    failed: {format: null}
                    succeeded: {format: null}
                    ready:
                      description: Live workers out of desired workers, such as 6/6.
                      type: string
                      maxLength: 32
                aggregator:
                  properties:
                    pod: {maxLength: 253}
                    node: {maxLength: 253}
                ranks:
                  description: The state and history of each rank. The operator never resets the totals.
                  type: array
                  maxItems: 1000
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [rank]
                  items:
                    required: [rank]
                    properties:
                      rank: {format: null}
                      pod: {maxLength: 253}
                      node: {maxLength: 253}
                      verdict: {maxLength: 32}
                      cause: {maxLength: 32}
                      reason: {maxLength: 512}
                shards:
                  description: >-
                    The state and history of each shard. With `shards: Auto`, the job keeps this number of shards
                    until it is suspended.
                  type: array
                  maxItems: 128
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [index]
                  items:
                    required: [index]
                    properties:
                      pod: {maxLength: 253}
                      node: {maxLength: 253}
                progress:
                  properties:
                    rate:
                      description: Iterations per second as text, such as 8.9/s.
                      type: string
                      maxLength: 64
                    remaining:
                      description: The value of etaSeconds as text, such as 3h20m.
                      type: string
                      maxLength: 64
                    best:
                      properties:
                        metric: {description: Name of the metric that evaluations are compared by., maxLength: 512}
                        direction: {description: Minimize or Maximize., maxLength: 64}
                        value: {description: Value of the metric.}
                        iteration: {description: The iteration whose parameters were evaluated.}
                    noiseScale:
                      properties:
                        value: {description: "The estimate, in mini-batches."}
                        error: {description: Standard error of the estimate.}
                jobTime: {}
                stragglerRule: {}
                remarks:
                  description: Warnings about problems that do not stop training.
                  type: array
                  maxItems: 16
                  x-kubernetes-list-type: atomic
                  items:
                    description: One warning.
                    type: object
                    required: [reason, message]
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
                  description: The operator's latest decisions, oldest first. `backupsync explain --all` shows them.
                  type: array
                  maxItems: 20
                  x-kubernetes-list-type: atomic
                  items:
                    description: One decision.
                    type: object
                    required: [time, text]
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
                    The operator's internal state, which it stores before acting on it. The format is not a
                    public interface; do not edit it.
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
