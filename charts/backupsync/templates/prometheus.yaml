{{- if .Values.prometheus.bundled }}
{{- $name := include "backupsync.prometheusName" . }}
{{- $config := include "backupsync.prometheusConfig" . }}
{{- $alerts := include "backupsync.alertGroups" . }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "backupsync.prometheusMetadata" (list $ .Release.Namespace) | nindent 2 }}
data:
  prometheus.yml: |
    {{- $config | nindent 4 }}
  alerts.yaml: |
    {{- $alerts | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "backupsync.prometheusMetadata" (list $ .Release.Namespace) | nindent 2 }}
spec:
  selector:
    {{- include "backupsync.prometheusSelectorLabels" . | nindent 4 }}
  ports:
    - name: http
      port: 9090
      targetPort: http
{{- with .Values.prometheus.storage }}
{{- if .size }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "backupsync.prometheusMetadata" (list $ $.Release.Namespace) | nindent 2 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .storageClassName }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .size }}
{{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "backupsync.prometheusMetadata" (list $ .Release.Namespace) | nindent 2 }}
spec:
  replicas: 1
  # Two pods must never write to the same database.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "backupsync.prometheusSelectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- toYaml (merge (include "backupsync.prometheusSelectorLabels" . | fromYaml) (include "backupsync.labels" . | fromYaml)) | nindent 8 }}
      annotations:
        # Prometheus reads its configuration only at startup.
        checksum/config: {{ printf "%s\n%s" $config $alerts | sha256sum }}
        {{- if not .Values.prometheus.storage.size }}
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: data
        {{- end }}
    spec:
      enableServiceLinks: false
      serviceAccountName: {{ $name }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      # Prometheus flushes its in-memory data on shutdown.
      terminationGracePeriodSeconds: 120
      securityContext:
        {{- include "backupsync.podSecurityContext" . | nindent 8 }}
      containers:
        - name: prometheus
          image: {{ include "backupsync.image" (list $ .Values.prometheus.image) }}
          imagePullPolicy: {{ .Values.prometheus.image.pullPolicy }}
          args:
            - --config.file=/etc/prometheus/prometheus.yml
            - --storage.tsdb.path=/prometheus
            - --web.listen-address=:9090
            - --log.format=json
          ports:
            - name: http
              containerPort: 9090
          startupProbe:
            httpGet:
              path: /-/ready
              port: http
            periodSeconds: 2
            timeoutSeconds: 5
            # Replaying the write-ahead log may take a while.
            failureThreshold: 450
          livenessProbe:
            httpGet:
              path: /-/healthy
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /-/ready
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          resources:
            {{- toYaml .Values.prometheus.resources | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: config
              mountPath: /etc/prometheus
              readOnly: true
            - name: data
              mountPath: /prometheus
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        - name: data
          {{- if .Values.prometheus.storage.size }}
          persistentVolumeClaim:
            claimName: {{ $name }}
          {{- else }}
          emptyDir: {}
          {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- /* Longer than the operator's, because a move loses the data unless it is on a volume. */}}
      tolerations:
        {{- include "backupsync.tolerations" (list $ 60) | nindent 8 }}
{{- end }}
