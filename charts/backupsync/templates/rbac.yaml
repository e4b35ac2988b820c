{{- if .Values.rbac.create }}
{{- $name := include "backupsync.fullname" . }}
{{- $subjects := list (dict "kind" "ServiceAccount" "name" (include "backupsync.serviceAccountName" .) "namespace" .Release.Namespace) }}
{{- $rules := .Files.Get "files/rbac-rules.yaml" }}
{{- if not .Values.watch.namespaces }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "backupsync.metadata" (list $ $name) | nindent 2 }}
rules:
{{ $rules }}
# Check whether fsGroup would change the files on a user's claim.
- apiGroups: [""]
  resources: [persistentvolumes]
  verbs: [get]
- apiGroups: [storage.k8s.io]
  resources: [csidrivers]
  verbs: [get]
# Check whether a pod's node is unreachable{{ if .Values.stragglers.annotateNodes }}, and annotate suspect nodes{{ end }}.
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list, watch{{ if .Values.stragglers.annotateNodes }}, patch{{ end }}]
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
{{- end }}
{{- range .Values.watch.namespaces | uniq }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "backupsync.metadata" (list $ $name .) | nindent 2 }}
rules:
{{ $rules }}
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
---
# The operator's permissions in its own namespace: the leader election Lease, and the Secret from which all job keys are derived.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "backupsync.metadata" (list $ (printf "%s-own" $name) .Release.Namespace) | nindent 2 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ include "backupsync.leaseName" . }}]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ include "backupsync.keySecretName" . }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "backupsync.metadata" (list $ (printf "%s-own" $name) .Release.Namespace) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-own
subjects:
  {{- toYaml $subjects | nindent 2 }}
{{- end }}
