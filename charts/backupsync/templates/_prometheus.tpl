{{/* The bundled Prometheus's configuration. The relabelings are the PodMonitor's, in Prometheus syntax. */}}
{{- define "backupsync.prometheusConfig" -}}
global:
  scrape_interval: {{ .Values.prometheus.scrapeInterval }}
storage:
  tsdb:
    retention:
      time: {{ .Values.prometheus.retention }}
      {{- with .Values.prometheus.retentionSize }}
      size: {{ . }}
      {{- end }}
rule_files: [alerts.yaml]
scrape_configs:
  {{- include "backupsync.podScrape" (list . "backupsync-jobs" "backupsync.jobSelectorLabels" "backupsync.jobRelabelings") | nindent 2 }}
  {{- if (.Values.metrics.observedJobs).enabled }}
  {{- include "backupsync.podScrape" (list . "backupsync-observed-jobs" "backupsync.observedSelectorLabels" "backupsync.observedRelabelings") | nindent 2 }}
  {{- end }}
  - job_name: backupsync-operator
    # A job's series keep the job's namespace, not the operator's.
    honor_labels: true
    kubernetes_sd_configs:
      - role: pod
        namespaces:
          names: [{{ .Release.Namespace }}]
        selectors:
          - role: pod
            label: {{ include "backupsync.selectorLabels" . | replace ": " "=" | replace "\n" "," | quote }}
    relabel_configs:
      - source_labels: [__meta_kubernetes_pod_container_name, __meta_kubernetes_pod_container_port_name]
        regex: operator;http
        action: keep
      - source_labels: [__meta_kubernetes_namespace]
        target_label: namespace
      - source_labels: [__meta_kubernetes_pod_name]
        target_label: pod
      - source_labels: [__meta_kubernetes_pod_node_name]
        target_label: node
{{- end -}}

{{/* A scrape configuration for the pods of jobs: (list $ NAME SELECTOR_TEMPLATE RELABELINGS_TEMPLATE). */}}
{{- define "backupsync.podScrape" -}}
{{- $root := index . 0 -}}
- job_name: {{ index . 1 }}
  # A pod must not set its own identity labels or timestamps.
  honor_labels: false
  honor_timestamps: false
  sample_limit: {{ include "backupsync.sampleLimit" $root }}
  body_size_limit: {{ include "backupsync.bodySizeLimit" $root }}
  kubernetes_sd_configs:
    - role: pod
      {{- with $root.Values.watch.namespaces }}
      namespaces:
        names: {{ toJson (uniq .) }}
      {{- end }}
      selectors:
        - role: pod
          label: {{ include (index . 2) $root | replace "\"" "" | replace ": " "=" | replace "\n" "," | quote }}
  relabel_configs:
    {{- include (index . 3) $root | replace "sourceLabels:" "source_labels:" | replace "targetLabel:" "target_label:" | nindent 4 }}
{{- end -}}
