{{- if include "backupsync.hasAdmissionPolicy" . }}
{{- $name := include "backupsync.admissionPolicyName" . }}
{{- /* The expressions follow checkpoint_location in backupsync/kube/checkpoint_storage.py and
       permission_warnings in backupsync/kube/shared_claims.py, and e2e/test_admission_policy.py compares them. */}}
# Warns whoever creates a job that will not keep its model, or that may change the permissions of shared data. It never
# refuses a job.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  {{- include "backupsync.metadata" (list $ $name) | nindent 2 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    resourceRules:
      # A job's storage is chosen when it is created, so later changes need no warning.
      - apiGroups: [backupsync.dev]
        apiVersions: ["*"]
        resources: [backupsyncjobs]
        operations: [CREATE]
  matchConditions:
    - name: run-by-the-operator
      expression: object.spec.?runPolicy.?managedBy.orValue('backupsync.dev/operator') == 'backupsync.dev/operator'
  variables:
    # The schema does not describe pod templates, so their fields have no static types.
    - name: spec
      expression: dyn(object.spec)
    - name: inObjectStore
      expression: object.spec.?checkpoint.?path.orValue('').contains('://')
    - name: writer
      expression: "variables.spec.program.?ddp.orValue(false) ? 'worker' : 'aggregator'"
    - name: writerPod
      expression: dyn(variables.spec[?variables.writer].?template.?spec.orValue({}))
    - name: mounts
      expression: |-
        (variables.writerPod.?containers.orValue([])
          .filter(c, c.name == variables.writer && has(c.volumeMounts) && c.volumeMounts != null)
          .map(c, c.volumeMounts) + [dyn([])])[0]
    - name: volumes
      expression: variables.writerPod.?volumes.orValue([])
    - name: path
      expression: |-
        variables.spec.?checkpoint.?path.orValue('').startsWith('/') ?
        variables.spec.checkpoint.path : '/var/run/backupsync/checkpoint'
    - name: directory
      expression: |-
        {{- include "backupsync.celDirectory" "variables.path" | nindent 8 }}
    - name: mountsAbove
      expression: |-
        variables.mounts.map(m, {
          'volume': string(m.name),
          'directory': {{ include "backupsync.celDirectory" "m.mountPath" }}
        }).filter(m, variables.directory.startsWith(m.directory))
    - name: deepestMounts
      expression: |-
        variables.mountsAbove.filter(m, variables.mountsAbove.all(other, size(other.directory) <= size(m.directory)))
    - name: hasOwnClaim
      expression: |-
        variables.spec.?checkpoint.?storage.hasValue() || variables.spec.?checkpoint.?volumeClaimTemplate.hasValue()
    {{- range $role := list "worker" "aggregator" "shard" }}
    - name: {{ $role }}Pod
      expression: dyn(variables.spec.?{{ $role }}.?template.?spec.orValue({}))
    {{- end }}
    # The claims to which a pod applies the default fsGroup.
    - name: changedClaims
      expression: |-
        {{- include "backupsync.celChangedClaims" (list $ "worker") | nindent 8 }} +
        {{- include "backupsync.celChangedClaims" (list $ "aggregator") | nindent 8 }} +
        {{- include "backupsync.celChangedClaims" (list $ "shard") | nindent 8 }}
    # A policy cannot read access modes, so a claim counts as shared if several workers mount it.
    - name: workersClaims
      expression: |-
        {{- include "backupsync.celClaims" (list "variables.workerPod" "true") | nindent 8 }}
    - name: changedSharedClaims
      expression: |-
        variables.changedClaims.filter(claim,
          variables.spec.aggregation.workers + variables.spec.aggregation.?backupWorkers.orValue(0) > 1 &&
          claim in variables.workersClaims &&
          !(variables.hasOwnClaim && claim == object.metadata.name + '-checkpoint'))
  validations:
    - expression: variables.inObjectStore || variables.hasOwnClaim || size(variables.mountsAbove) > 0
      message: >-
        this job is allowed, but its model will be deleted when it ends. To keep the model, create the job with
        spec.checkpoint.storage, such as 10Gi
    - expression: |-
        variables.inObjectStore || !variables.deepestMounts.exists(m,
          variables.volumes.exists(v, v.name == m.volume && (has(v.emptyDir) || has(v.ephemeral))))
      message: >-
        this job is allowed, but its model will be deleted when it ends, because its pod template puts the checkpoints
        on an emptyDir or ephemeral volume. To keep the model, create the job without that mount and
        spec.checkpoint.path, and with spec.checkpoint.storage, such as 10Gi
    {{- if not .Values.openshift }}
    - expression: size(variables.changedSharedClaims) == 0
      messageExpression: >-
        'this job is allowed, but it mounts the shared claim ' + string(variables.changedSharedClaims[0]) +
        ' for writing, so the default fsGroup can make Kubernetes give all its files the group 65532 and make them
        writable for that group, which cannot be undone. If the job only reads it, set `readOnly: true` on its mounts.
        Otherwise, give the job the annotation `backupsync.dev/volume-permissions: Keep` (for all jobs, in the chart
        value jobs.podDefaults.annotations), and add the group of the files to securityContext.supplementalGroups in
        the template. If the same pod writes the checkpoints, also set spec.checkpoint.path to a directory on that claim'
    {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  {{- include "backupsync.metadata" (list $ $name) | nindent 2 }}
spec:
  policyName: {{ $name }}
  validationActions: [Warn]
  {{- with .Values.watch.namespaces }}
  matchResources:
    namespaceSelector:
      matchExpressions:
        - key: kubernetes.io/metadata.name
          operator: In
          values: {{ toJson . }}
  {{- end }}
{{- end }}
