{{- if include "backupsync.hasAdmissionPolicy" . }}
{{- $name := include "backupsync.admissionPolicyName" . }}
{{- /* The expressions follow permission_warnings in backupsync/kube/shared_claims.py, and e2e/test_admission_policy.py
       compares them. */}}
# Warns whoever creates a job that may change the permissions of shared data. It never refuses a job.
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
    - expression: size(variables.changedSharedClaims) == 0
      messageExpression: >-
        'this job is allowed, but it mounts the shared claim ' + string(variables.changedSharedClaims[0]) +
        ' for writing, so the default fsGroup can make Kubernetes give all its files the group 65532 and make them
        writable for that group, which cannot be undone. If the job only reads it, set `readOnly: true` on its mounts.
        Otherwise, give the job the annotation `backupsync.dev/volume-permissions: Keep` (for all jobs, in the chart
        value jobs.podDefaults.annotations), and add the group of the files to securityContext.supplementalGroups in
        the template. If the same pod writes the checkpoints, also set spec.checkpoint.path to a directory on that claim'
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
