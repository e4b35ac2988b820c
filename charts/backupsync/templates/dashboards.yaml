{{- with .Values.dashboards }}
{{- if .enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "backupsync.metadata" (list $ (printf "%s-dashboards" (include "backupsync.fullname" $)) (default $.Release.Namespace .namespace) .annotations .labels) | nindent 2 }}
data:
  {{- range $path, $_ := $.Files.Glob "dashboards/*.json" }}
  backupsync-{{ base $path }}: |
    {{- $.Files.Get $path | fromJson | toJson | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
