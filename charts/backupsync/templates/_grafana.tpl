{{/* The bundled Grafana's name, labels and object metadata. */}}
{{- define "backupsync.grafanaName" -}}
{{- printf "%s-grafana" (include "backupsync.fullname" .) -}}
{{- end -}}

{{- define "backupsync.grafanaSelectorLabels" -}}
app.kubernetes.io/name: {{ include "backupsync.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: grafana
{{- end -}}

{{- define "backupsync.grafanaLabels" -}}
{{- toYaml (merge (include "backupsync.grafanaSelectorLabels" . | fromYaml) (include "backupsync.labels" . | fromYaml)) -}}
{{- end -}}

{{- define "backupsync.grafanaMetadata" -}}
name: {{ include "backupsync.grafanaName" . }}
namespace: {{ .Release.Namespace }}
labels:
  {{- include "backupsync.grafanaLabels" . | nindent 2 }}
{{- with .Values.commonAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* The files in its /etc/grafana. Every visitor is a viewer, and nobody can log in. */}}
{{- define "backupsync.grafanaFiles" -}}
grafana.ini: |
  [auth]
  disable_login_form = true
  [auth.basic]
  enabled = false
  [auth.anonymous]
  enabled = true
  org_role = Viewer
  [security]
  disable_initial_admin_creation = true
  disable_gravatar = true
  [analytics]
  reporting_enabled = false
  check_for_updates = false
  check_for_plugin_updates = false
  [news]
  news_feed_enabled = false
  [plugins]
  preinstall_disabled = true
  public_key_retrieval_disabled = true
  [dashboards]
  default_home_dashboard_path = /etc/grafana/dashboards/job.json
datasources.yaml: |
  apiVersion: 1
  datasources:
    - name: Prometheus
      uid: prometheus
      type: prometheus
      access: proxy
      url: http://{{ include "backupsync.prometheusName" . }}.{{ .Release.Namespace }}.svc:9090
      isDefault: true
      jsonData:
        timeInterval: {{ .Values.prometheus.scrapeInterval }}
dashboards.yaml: |
  apiVersion: 1
  providers:
    - name: BackupSync
      type: file
      options:
        path: /etc/grafana/dashboards/
{{- range $path, $_ := .Files.Glob "dashboards/*.json" }}
{{ base $path }}: |
  {{- $.Files.Get $path | fromJson | toJson | nindent 2 }}
{{- end }}
{{- end -}}
