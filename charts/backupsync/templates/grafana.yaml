{{- if (.Values.grafana).bundled }}
{{- if not .Values.prometheus.bundled }}
{{- fail "grafana.bundled shows the data of the bundled Prometheus: set prometheus.bundled=true, or use dashboards.enabled with your own Grafana" }}
{{- end }}
{{- $files := include "backupsync.grafanaFiles" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "backupsync.grafanaMetadata" . | nindent 2 }}
data:
  {{- $files | nindent 2 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "backupsync.grafanaMetadata" . | nindent 2 }}
spec:
  selector:
    {{- include "backupsync.grafanaSelectorLabels" . | nindent 4 }}
  ports:
    - name: http
      port: 3000
      targetPort: http
{{- if and .Values.networkPolicy.operator.enabled (include "backupsync.hasDefaultPolicies" .) }}
---
# Grafana has no login, so no pod may connect to it. This does not affect `kubectl port-forward`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "backupsync.grafanaMetadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "backupsync.grafanaSelectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "backupsync.grafanaMetadata" . | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      {{- include "backupsync.grafanaSelectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "backupsync.grafanaLabels" . | nindent 8 }}
      annotations:
        checksum/config: {{ sha256sum $files }}
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: data,tmp
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "backupsync.podSecurityContext" . | nindent 8 }}
      containers:
        - name: grafana
          image: {{ include "backupsync.image" (list $ .Values.grafana.image) }}
          imagePullPolicy: {{ .Values.grafana.image.pullPolicy }}
          ports:
            - name: http
              containerPort: 3000
          readinessProbe:
            httpGet:
              path: /api/health
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          resources:
            {{- toYaml .Values.grafana.resources | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: config
              mountPath: /etc/grafana
              readOnly: true
            - name: data
              mountPath: /var/lib/grafana
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: config
          configMap:
            name: {{ include "backupsync.grafanaName" . }}
            items:
              - {key: grafana.ini, path: grafana.ini}
              - {key: datasources.yaml, path: provisioning/datasources/backupsync.yaml}
              - {key: dashboards.yaml, path: provisioning/dashboards/backupsync.yaml}
              {{- range $path, $_ := .Files.Glob "dashboards/*.json" }}
              - {key: {{ base $path }}, path: {{ $path }}}
              {{- end }}
        - name: data
          emptyDir: {}
        - name: tmp
          emptyDir: {}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- /* As long as Prometheus's, without which it shows nothing. */}}
      tolerations:
        {{- include "backupsync.tolerations" (list $ 60) | nindent 8 }}
{{- end }}
