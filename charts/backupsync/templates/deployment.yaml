{{- $name := include "backupsync.fullname" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "backupsync.metadata" (list $ $name .Release.Namespace) | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  # The new pod becomes ready as a standby, and takes the Lease when the old pod releases it.
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      {{- include "backupsync.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- toYaml (merge (include "backupsync.labels" . | fromYaml) .Values.podLabels) | nindent 8 }}
      annotations:
        {{- /* Cluster Autoscaler would otherwise keep the node of a pod with an emptyDir. */}}
        {{- $evictable := dict "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "tmp" }}
        {{- toYaml (merge (dict) (default dict .Values.podAnnotations) $evictable) | nindent 8 }}
    spec:
      enableServiceLinks: false
      serviceAccountName: {{ include "backupsync.serviceAccountName" . }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext:
        {{- include "backupsync.podSecurityContext" . | nindent 8 }}
      containers:
        - name: operator
          image: {{ include "backupsync.image" (list $ .Values.image) }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - name: BACKUPSYNC_NAMESPACES
              value: {{ join "," (.Values.watch.namespaces | uniq) | quote }}
            - name: BACKUPSYNC_ANNOTATE_NODES
              value: {{ .Values.stragglers.annotateNodes | quote }}
            - name: BACKUPSYNC_SUSPICION_SECONDS
              value: {{ .Values.stragglers.suspicionSeconds | quote }}
            {{- with .Values.notices }}
            - name: BACKUPSYNC_NOTICES
              value: {{ .enabled | quote }}
            - name: BACKUPSYNC_NOTICE_CORDON
              value: {{ .cordon | quote }}
            - name: BACKUPSYNC_NOTICE_TAINTS
              value: {{ join "," .extraTaints | quote }}
            {{- end }}
            - name: BACKUPSYNC_KUEUE
              value: {{ .Values.kueue.enabled | quote }}
            - name: BACKUPSYNC_OPENSHIFT
              value: {{ default false .Values.openshift | quote }}
            - name: BACKUPSYNC_NETWORK_POLICIES
              value: {{ include "backupsync.hasDefaultPolicies" . | default "false" | quote }}
            - name: BACKUPSYNC_SCRAPERS
              value: {{ (include "backupsync.scrapers" . | fromYaml).from | default list | toJson | quote }}
            - name: BACKUPSYNC_WORKER_IMAGE
              value: {{ include "backupsync.image" (list $ .Values.worker.image) | quote }}
            - name: BACKUPSYNC_AGGREGATOR_IMAGE
              value: {{ include "backupsync.image" (list $ .Values.aggregator.image) | quote }}
            - name: BACKUPSYNC_INSTALLER_IMAGE
              value: {{ include "backupsync.image" (list $ .Values.image) | quote }}
            {{- range $role, $values := dict "WORKER" .Values.worker "AGGREGATOR" .Values.aggregator "SHARD" (default dict .Values.shard) }}
            - name: BACKUPSYNC_{{ $role }}_PODS
              value: {{ merge (deepCopy (default dict $values.podDefaults)) (default dict $.Values.jobs.podDefaults) | toJson | quote }}
            {{- end }}
            {{- /* `helm upgrade --reuse-values` lacks a value that the installed chart did not have. */}}
            - name: BACKUPSYNC_CHECKPOINT_STORAGE
              value: {{ dig "checkpointStorage" "25Gi" .Values.jobs | quote }}
            - name: BACKUPSYNC_IMAGE_PULL_POLICY
              value: {{ .Values.jobs.imagePullPolicy }}
            - name: BACKUPSYNC_LEASE_NAME
              value: {{ include "backupsync.leaseName" . }}
            - name: BACKUPSYNC_LEASE_SECONDS
              value: {{ .Values.operator.leaseSeconds | quote }}
            - name: BACKUPSYNC_LEASE_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: BACKUPSYNC_IDENTITY
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: BACKUPSYNC_KEY_SECRET
              value: {{ include "backupsync.keySecretName" . }}
            - name: BACKUPSYNC_WORKERS
              value: {{ .Values.operator.workers | quote }}
            - name: BACKUPSYNC_STATUS_WRITES_PER_SECOND
              value: {{ .Values.operator.statusWritesPerSecond | quote }}
            - name: BACKUPSYNC_PROGRESS_SECONDS
              value: {{ .Values.operator.progressSeconds | quote }}
            - name: BACKUPSYNC_LOG_FORMAT
              value: {{ .Values.operator.logFormat }}
            - name: BACKUPSYNC_LOG_LEVEL
              value: {{ .Values.operator.logLevel }}
            - name: BACKUPSYNC_HTTP_PORT
              value: "8080"
            {{- with .Values.prometheus }}
            - name: BACKUPSYNC_PROMETHEUS_URL
              value: {{ include "backupsync.prometheusUrl" $ | quote }}
            - name: BACKUPSYNC_PROMETHEUS_INTERVAL_SECONDS
              value: {{ .intervalSeconds | quote }}
            - name: BACKUPSYNC_PROMETHEUS_TIMEOUT_SECONDS
              value: {{ .timeoutSeconds | quote }}
            - name: BACKUPSYNC_PROMETHEUS_PARAMS
              value: {{ toJson .extraParams | quote }}
            - name: BACKUPSYNC_PROMETHEUS_HEADERS
              value: {{ toJson .headers | quote }}
            - name: BACKUPSYNC_PROMETHEUS_CREDENTIALS
              value: {{ ternary "" "/var/run/backupsync/prometheus" (empty .auth.secret) | quote }}
            - name: BACKUPSYNC_PROMETHEUS_CA
              value: {{ ternary "" "/var/run/backupsync/prometheus-ca/ca.crt" (empty .tls.caSecret) | quote }}
            - name: BACKUPSYNC_PROMETHEUS_SKIP_VERIFY
              value: {{ .tls.insecureSkipVerify | quote }}
            {{- end }}
            {{- with .Values.operator.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: http
              containerPort: 8080
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 5
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- if .Values.prometheus.auth.secret }}
            - name: prometheus-auth
              mountPath: /var/run/backupsync/prometheus
              readOnly: true
            {{- end }}
            {{- if .Values.prometheus.tls.caSecret }}
            - name: prometheus-ca
              mountPath: /var/run/backupsync/prometheus-ca
              readOnly: true
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- with .Values.prometheus.auth }}
        {{- if .secret }}
        # A volume, not environment variables, so that changes to the Secret are picked up.
        - name: prometheus-auth
          secret:
            secretName: {{ .secret }}
        {{- end }}
        {{- end }}
        {{- with .Values.prometheus.tls }}
        {{- if .caSecret }}
        - name: prometheus-ca
          secret:
            secretName: {{ .caSecret }}
            items:
              - key: {{ .caKey }}
                path: ca.crt
        {{- end }}
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- /* With its start and the Lease's 15 s, a new pod leads when nodeLostGraceSeconds (30) has passed. */}}
      tolerations:
        {{- include "backupsync.tolerations" (list $ 10) | nindent 8 }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range . }}
        - {{ toYaml . | nindent 10 | trim }}
          {{- if not .labelSelector }}
          labelSelector:
            matchLabels:
              {{- include "backupsync.selectorLabels" $ | nindent 14 }}
          {{- end }}
        {{- end }}
      {{- end }}
