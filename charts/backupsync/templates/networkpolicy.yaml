{{- $name := include "backupsync.fullname" . }}
{{- if .Values.networkPolicy.operator.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "backupsync.metadata" (list $ $name .Release.Namespace) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "backupsync.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: http
      {{- include "backupsync.scrapers" . | nindent 6 }}
{{- end }}
{{- if and .Values.prometheus.bundled .Values.networkPolicy.operator.enabled (include "backupsync.hasDefaultPolicies" .) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "backupsync.prometheusMetadata" (list $ .Release.Namespace) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "backupsync.prometheusSelectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: http
      from:
        - podSelector:
            matchLabels:
              {{- include "backupsync.selectorLabels" $ | nindent 14 }}
        {{- if ($.Values.grafana).bundled }}
        - podSelector:
            matchLabels:
              {{- include "backupsync.grafanaSelectorLabels" $ | nindent 14 }}
        {{- end }}
        {{- with .Values.networkPolicy.prometheusClients }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
{{- if .Values.networkPolicy.jobs.enabled }}
{{- $namespaces := default .Values.watch.namespaces .Values.networkPolicy.jobs.namespaces }}
{{- if not $namespaces }}
{{- fail "networkPolicy.jobs.enabled: watch.namespaces is empty, and a NetworkPolicy applies to one namespace; list the namespaces in networkPolicy.jobs.namespaces" }}
{{- end }}
{{- range uniq $namespaces }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "backupsync.metadata" (list $ (printf "%s-jobs" $name) .) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "backupsync.jobSelectorLabels" $ | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Workers connect to their aggregator and its shards, and shards to their aggregator and to each other.
    # The workers of a DDP job connect to each other, on ports that gloo and NCCL choose.
    - from:
        - podSelector:
            matchLabels:
              {{- include "backupsync.jobSelectorLabels" $ | nindent 14 }}
    # The operator reads the aggregator's status and sends it the desired state.
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ $.Release.Namespace }}
          podSelector:
            matchLabels:
              {{- include "backupsync.selectorLabels" $ | nindent 14 }}
      ports:
        - port: http
    # Prometheus scrapes.
    - ports:
        - port: http
        - port: metrics
      {{- include "backupsync.scrapers" $ | nindent 6 }}
{{- end }}
{{- end }}
