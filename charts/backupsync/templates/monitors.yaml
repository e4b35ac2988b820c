{{- $name := include "backupsync.fullname" . }}
{{- with .Values.metrics.serviceMonitor }}
{{- if include "backupsync.monitored" (list $ .) }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "backupsync.metadata" (list $ $name $.Release.Namespace dict .labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "backupsync.selectorLabels" $ | nindent 6 }}
  namespaceSelector:
    matchNames: [{{ $.Release.Namespace }}]
  endpoints:
    - port: http
      # A job's series keep the job's namespace, not the operator's.
      honorLabels: true
      {{- with .interval }}
      interval: {{ . }}
      {{- end }}
{{- end }}
{{- end }}
{{- $jobs := dict "suffix" "jobs" "ports" (list "http" "metrics") "selector" "backupsync.jobSelectorLabels" "relabelings" "backupsync.jobRelabelings" }}
{{- $observed := dict "suffix" "observed" "ports" (list "backupsync") "selector" "backupsync.observedSelectorLabels" "relabelings" "backupsync.observedRelabelings" }}
{{- if and .Values.metrics.podMonitor (include "backupsync.monitored" (list $ .Values.metrics.podMonitor)) }}
{{- range $pods := ternary (list $jobs $observed) (list $jobs) (not (empty (.Values.metrics.observedJobs).enabled)) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "backupsync.metadata" (list $ (printf "%s-%s" $name $pods.suffix) $.Release.Namespace dict $.Values.metrics.podMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include $pods.selector $ | nindent 6 }}
  namespaceSelector:
    {{- if $.Values.watch.namespaces }}
    matchNames: {{ toJson (uniq $.Values.watch.namespaces) }}
    {{- else }}
    any: true
    {{- end }}
  sampleLimit: {{ include "backupsync.sampleLimit" $ }}
  bodySizeLimit: {{ include "backupsync.bodySizeLimit" $ }}
  podMetricsEndpoints:
    {{- range $pods.ports }}
    - port: {{ . }}
      # A pod must not set its own identity labels or timestamps.
      honorLabels: false
      honorTimestamps: false
      {{- with $.Values.metrics.podMonitor.interval }}
      interval: {{ . }}
      {{- end }}
      relabelings:
        {{- include $pods.relabelings $ | nindent 8 }}
    {{- end }}
{{- end }}
{{- end }}
