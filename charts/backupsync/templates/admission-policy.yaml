{{- if include "backupsync.hasAdmissionPolicy" . }}
{{- $name := include "backupsync.admissionPolicyName" . }}
{{- /* The expressions follow checkpoint_location in backupsync/kube/checkpoint_storage.py, and
       e2e/test_admission_policy.py compares the two. */}}
# Warns whoever creates a job that will not keep its model. It never refuses a job.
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
    - name: not-in-an-object-store
      expression: "!object.spec.?checkpoint.?path.orValue('').contains('://')"
  variables:
    # The schema does not describe pod templates, so their fields have no static types.
    - name: spec
      expression: dyn(object.spec)
    - name: writer
      expression: |-
        variables.spec.program.?ddp.orValue(false) ? 'worker' :
        variables.spec.program.?chief.orValue(false) ? 'chief' : 'aggregator'
    - name: ownPod
      expression: dyn(variables.spec[?variables.writer].?template.?spec.orValue({}))
    # A chief's template is merged over the workers'.
    - name: inheritedPod
      expression: "dyn(variables.writer == 'chief' ? variables.spec.?worker.?template.?spec.orValue({}) : {})"
    - name: ownMounts
      expression: |-
        {{- include "backupsync.celMounts" (list "variables.ownPod" "variables.writer") | nindent 8 }}
    - name: inheritedMounts
      expression: |-
        {{- include "backupsync.celMounts" (list "variables.inheritedPod" "'worker'") | nindent 8 }}
    - name: mounts
      expression: |-
        variables.ownMounts +
        variables.inheritedMounts.filter(m, !variables.ownMounts.exists(own, own.mountPath == m.mountPath))
    - name: ownVolumes
      expression: variables.ownPod.?volumes.orValue([])
    - name: volumes
      expression: |-
        variables.ownVolumes +
        variables.inheritedPod.?volumes.orValue([]).filter(v, !variables.ownVolumes.exists(own, own.name == v.name))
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
  validations:
    - expression: |-
        has(variables.spec.checkpoint.storage) || has(variables.spec.checkpoint.volumeClaimTemplate) ||
        size(variables.mountsAbove) > 0
      message: >-
        this job is allowed, but its model will be deleted when it ends. To keep the model, create the job with
        spec.checkpoint.storage, such as 10Gi
    - expression: |-
        !variables.deepestMounts.exists(m,
          variables.volumes.exists(v, v.name == m.volume && (has(v.emptyDir) || has(v.ephemeral))))
      message: >-
        this job is allowed, but its model will be deleted when it ends, because its pod template puts the checkpoints
        on an emptyDir or ephemeral volume. To keep the model, create the job without that mount and
        spec.checkpoint.path, and with spec.checkpoint.storage, such as 10Gi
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
