{{/* The chart's name, as a label value. */}}
{{- define "backupsync.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" -}}
{{- end -}}

{{/* The base name of all objects: at most 50 characters, so that any suffix (-operator, -metrics) fits into a
     63-character DNS label. */}}
{{- define "backupsync.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 50 | trimSuffix "-" -}}
{{- else -}}
{{- $name := include "backupsync.name" . -}}
{{- if contains $name .Release.Name -}}
{{- .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 50 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The Deployment's selector labels, which must never change between versions. */}}
{{- define "backupsync.selectorLabels" -}}
app.kubernetes.io/name: {{ include "backupsync.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: operator
{{- end -}}

{{/* Labels of every object. */}}
{{- define "backupsync.labels" -}}
{{- $own := dict
      "helm.sh/chart" (printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-")
      "app.kubernetes.io/version" .Chart.AppVersion
      "app.kubernetes.io/managed-by" .Release.Service -}}
{{- toYaml (merge (include "backupsync.selectorLabels" . | fromYaml) $own .Values.commonLabels) -}}
{{- end -}}

{{/* An object's metadata: (list $ NAME [NAMESPACE [ANNOTATIONS [LABELS]]]). An empty namespace is omitted. */}}
{{- define "backupsync.metadata" -}}
{{- $root := index . 0 -}}
{{- $own := ternary (index . (min 3 (sub (len .) 1) | int)) dict (gt (len .) 3) -}}
{{- $extra := ternary (index . (min 4 (sub (len .) 1) | int)) dict (gt (len .) 4) -}}
name: {{ index . 1 }}
{{- if gt (len .) 2 }}
{{- with index . 2 }}
namespace: {{ . }}
{{- end }}
{{- end }}
labels:
  {{- include "backupsync.labels" $root | nindent 2 }}
  {{- with $extra }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with merge (dict) $own $root.Values.commonAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "backupsync.serviceAccountName" -}}
{{- if .Values.serviceAccount.create -}}
{{- default (include "backupsync.fullname" .) .Values.serviceAccount.name -}}
{{- else -}}
{{- default "default" .Values.serviceAccount.name -}}
{{- end -}}
{{- end -}}

{{- define "backupsync.leaseName" -}}
{{- printf "%s-operator" (include "backupsync.fullname" .) -}}
{{- end -}}

{{- define "backupsync.keySecretName" -}}
{{- default (printf "%s-key" (include "backupsync.fullname" .)) .Values.keySecret.name -}}
{{- end -}}

{{/* The security context of the chart's own pods. */}}
{{- define "backupsync.podSecurityContext" -}}
{{- $context := default dict .Values.podSecurityContext -}}
{{- if .Values.openshift -}}
{{- $context = omit $context "runAsUser" "runAsGroup" "fsGroup" -}}
{{- end -}}
{{- toYaml $context -}}
{{- end -}}

{{/* The tolerations of the chart's own pods: (list $ SECONDS). A pod leaves a failed node after SECONDS instead of
     Kubernetes's 300, unless the user's tolerations name that taint. These come first, because the first match
     decides, and a toleration of all taints would keep the pod on the node forever. */}}
{{- define "backupsync.tolerations" -}}
{{- $given := default list (index . 0).Values.tolerations -}}
{{- $seconds := index . 1 -}}
{{- $named := list -}}
{{- range $given -}}
{{- if eq (default "NoExecute" .effect) "NoExecute" -}}
{{- $named = append $named .key -}}
{{- end -}}
{{- end -}}
{{- $added := list -}}
{{- range $taint := list "node.kubernetes.io/unreachable" "node.kubernetes.io/not-ready" -}}
{{- if not (has $taint $named) -}}
{{- $added = append $added (dict "key" $taint "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" $seconds) -}}
{{- end -}}
{{- end -}}
{{- toYaml (concat $added $given) -}}
{{- end -}}

{{/* An image by tag or digest: (list $ IMAGE-VALUES). */}}
{{- define "backupsync.image" -}}
{{- $root := index . 0 -}}
{{- $image := index . 1 -}}
{{- if $image.digest -}}
{{- printf "%s@%s" $image.repository $image.digest -}}
{{- else -}}
{{- printf "%s:%s" $image.repository (default $root.Chart.AppVersion $image.tag) -}}
{{- end -}}
{{- end -}}

{{/* "true" if a Prometheus Operator object should be rendered: (list $ MONITOR-VALUES). */}}
{{- define "backupsync.monitored" -}}
{{- $root := index . 0 -}}
{{- $monitor := index . 1 -}}
{{- $known := $root.Capabilities.APIVersions.Has "monitoring.coreos.com/v1" -}}
{{- if and $monitor.enabled (eq $monitor.renderMode "failIfMissing") (not $known) -}}
{{- fail "the CRDs of the Prometheus operator (monitoring.coreos.com/v1) are missing: install them, or set renderMode to skipIfMissing or alwaysRender" -}}
{{- end -}}
{{- if and $monitor.enabled (or $known (eq $monitor.renderMode "alwaysRender")) -}}
true
{{- end -}}
{{- end -}}

{{/* The selector for the pods of all jobs. */}}
{{- define "backupsync.jobSelectorLabels" -}}
app.kubernetes.io/part-of: backupsync
app.kubernetes.io/managed-by: backupsync-operator
{{- end -}}

{{/* The bundled Prometheus's name, selector labels and object metadata: (list $ [NAMESPACE]). */}}
{{- define "backupsync.prometheusName" -}}
{{- printf "%s-prometheus" (include "backupsync.fullname" .) -}}
{{- end -}}

{{- define "backupsync.prometheusSelectorLabels" -}}
app.kubernetes.io/name: {{ include "backupsync.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: prometheus
{{- end -}}

{{- define "backupsync.prometheusMetadata" -}}
{{- $root := index . 0 -}}
name: {{ include "backupsync.prometheusName" $root }}
{{- if gt (len .) 1 }}
namespace: {{ index . 1 }}
{{- end }}
labels:
  {{- toYaml (merge (include "backupsync.prometheusSelectorLabels" $root | fromYaml) (include "backupsync.labels" $root | fromYaml)) | nindent 2 }}
{{- with $root.Values.commonAnnotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* The Prometheus URL that the operator queries: prometheus.url, the bundled Prometheus, or empty. */}}
{{- define "backupsync.prometheusUrl" -}}
{{- if .Values.prometheus.url -}}
{{- .Values.prometheus.url -}}
{{- else if .Values.prometheus.bundled -}}
{{- printf "http://%s.%s.svc:9090" (include "backupsync.prometheusName" .) .Release.Namespace -}}
{{- end -}}
{{- end -}}

{{/* Relabelings that identify a job pod, shared by the PodMonitor and the bundled Prometheus. All labels come from
     service discovery, none from the pod, and only our own ports are scraped. Only workers get `rank` and `attempt`:
     the aggregator reports on every rank under the same labels. Every rule states its action, because Argo CD would show
     the CRD's default as a difference. */}}
{{- define "backupsync.jobRelabelings" -}}
{{- $pod := "__meta_kubernetes_pod" -}}
{{- $job := "__meta_kubernetes_pod_label_backupsync_dev" -}}
- sourceLabels: [{{ $job }}_role, {{ $pod }}_container_name, {{ $pod }}_container_port_name]
  regex: aggregator;aggregator;http|worker;worker;metrics
  action: keep
- sourceLabels: [{{ $pod }}_phase]
  regex: Failed|Succeeded
  action: drop
- sourceLabels: [__meta_kubernetes_namespace]
  targetLabel: namespace
  action: replace
- sourceLabels: [{{ $pod }}_name]
  targetLabel: pod
  action: replace
- sourceLabels: [{{ $pod }}_node_name]
  targetLabel: node
  action: replace
- sourceLabels: [{{ $job }}_job]
  targetLabel: job_name
  action: replace
- sourceLabels: [{{ $job }}_job_uid]
  targetLabel: job_uid
  action: replace
- sourceLabels: [{{ $job }}_role]
  targetLabel: role
  action: replace
- sourceLabels: [{{ $job }}_role, {{ $job }}_rank]
  regex: worker;(.+)
  targetLabel: rank
  action: replace
- sourceLabels: [{{ $job }}_role, {{ $job }}_attempt]
  regex: worker;(.+)
  targetLabel: attempt
  action: replace
- regex: container|endpoint
  action: labeldrop
{{- end -}}

{{/* The label with which a pod of another launcher's job asks to be scraped. */}}
{{- define "backupsync.observedSelectorLabels" -}}
backupsync.dev/observe: "true"
{{- end -}}

{{/* Relabelings for the pods of observed jobs. Only rank 0 serves metrics, so pods with another index are not targets.
     `job_name` is KIND/NAME of the pod's JobSet, or else of its controller or of the pod, which no BackupSyncJob can be
     called. `job_uid` is the pod's own UID. Without that target label, a pod could report a BackupSyncJob's. */}}
{{- define "backupsync.observedRelabelings" -}}
{{- $pod := "__meta_kubernetes_pod" -}}
{{- $jobSet := "__meta_kubernetes_pod_label_jobset_sigs_k8s_io" -}}
- sourceLabels: [{{ $pod }}_container_port_name, {{ $pod }}_phase]
  regex: backupsync;Running
  action: keep
- sourceLabels: [{{ $jobSet }}_job_index, {{ $pod }}_annotation_batch_kubernetes_io_job_completion_index]
  regex: 0?;0?
  action: keep
- sourceLabels: [__meta_kubernetes_namespace]
  targetLabel: namespace
  action: replace
- sourceLabels: [{{ $pod }}_name]
  targetLabel: pod
  action: replace
- sourceLabels: [{{ $pod }}_node_name]
  targetLabel: node
  action: replace
- sourceLabels: [{{ $pod }}_name]
  targetLabel: job_name
  replacement: Pod/$1
  action: replace
- sourceLabels: [{{ $pod }}_controller_kind, {{ $pod }}_controller_name]
  regex: (.+);(.+)
  targetLabel: job_name
  replacement: $1/$2
  action: replace
- sourceLabels: [{{ $jobSet }}_jobset_name]
  regex: (.+)
  targetLabel: job_name
  replacement: JobSet/$1
  action: replace
- sourceLabels: [{{ $pod }}_uid]
  targetLabel: job_uid
  action: replace
- targetLabel: role
  replacement: aggregator
  action: replace
- regex: container|endpoint
  action: labeldrop
{{- end -}}

{{/* Limits for one scrape. A scrape that exceeds them is discarded entirely. */}}
{{- define "backupsync.sampleLimit" -}}100000{{- end -}}
{{- define "backupsync.bodySizeLimit" -}}32MB{{- end -}}

{{/* "true" unless networkPolicy.defaultPolicies is false. `helm upgrade --reuse-values` may lack that value. */}}
{{- define "backupsync.hasDefaultPolicies" -}}
{{- if ne (toString .Values.networkPolicy.defaultPolicies) "false" -}}true{{- end -}}
{{- end -}}

{{/* Peers that may scrape: networkPolicy.prometheus and the bundled Prometheus. Empty if anyone may. */}}
{{- define "backupsync.scrapers" -}}
{{- with .Values.networkPolicy.prometheus -}}
from:
  {{- if $.Values.prometheus.bundled }}
  - namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ $.Release.Namespace }}
    podSelector:
      matchLabels:
        {{- include "backupsync.prometheusSelectorLabels" $ | nindent 8 }}
  {{- end }}
  {{- toYaml . | nindent 2 }}
{{- end -}}
{{- end -}}
