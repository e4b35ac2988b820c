{{- if and .Values.rbac.create .Values.kueue.enabled }}
{{- $name := printf "%s-kueue" (include "backupsync.fullname" .) }}
{{- $subjects := list (dict "kind" "ServiceAccount" "name" (include "backupsync.serviceAccountName" .) "namespace" .Release.Namespace) }}
# Read the cluster-scoped queues, flavors and priority classes{{ if not .Values.watch.namespaces }}, and manage the jobs' Workloads{{ end }}.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "backupsync.metadata" (list $ $name) | nindent 2 }}
rules:
  - apiGroups: [kueue.x-k8s.io]
    resources: [clusterqueues, resourceflavors, workloadpriorityclasses]
    verbs: [get]
  - apiGroups: [scheduling.k8s.io]
    resources: [priorityclasses]
    verbs: [get, list]
  {{- if not .Values.watch.namespaces }}
  {{- include "backupsync.workloadRules" . | nindent 2 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- include "backupsync.metadata" (list $ $name) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}
subjects:
  {{- toYaml $subjects | nindent 2 }}
{{- range .Values.watch.namespaces | uniq }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "backupsync.metadata" (list $ $name .) | nindent 2 }}
rules:
  {{- include "backupsync.workloadRules" $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "backupsync.metadata" (list $ $name .) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  {{- toYaml $subjects | nindent 2 }}
{{- end }}
{{- end }}

{{- define "backupsync.workloadRules" -}}
- apiGroups: [kueue.x-k8s.io]
  resources: [workloads]
  verbs: [get, list, watch, create, patch, delete]
- apiGroups: [kueue.x-k8s.io]
  resources: [workloads/status]
  verbs: [patch]
- apiGroups: [kueue.x-k8s.io]
  resources: [localqueues]
  verbs: [get]
{{- end }}
