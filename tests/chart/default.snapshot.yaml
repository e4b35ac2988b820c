apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: backupsync
  namespace: system
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: backupsync-0.1.0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: backupsync
      app.kubernetes.io/instance: backupsync
      app.kubernetes.io/component: operator
  policyTypes:
  - Ingress
  ingress:
  - ports:
    - port: http
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: backupsync
  namespace: system
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: backupsync-0.1.0
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: backupsync-view
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: backupsync-0.1.0
    rbac.authorization.k8s.io/aggregate-to-view: 'true'
rules:
- apiGroups:
  - backupsync.dev
  resources:
  - backupsyncjobs
  verbs:
  - get
  - list
  - watch
- apiGroups:
  - backupsync.dev
  resources:
  - backupsyncjobs/scale
  verbs:
  - get
- apiGroups:
  - backupsync.dev
  resources:
  - backupsyncjobs/status
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: backupsync-edit
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: backupsync-0.1.0
    rbac.authorization.k8s.io/aggregate-to-admin: 'true'
    rbac.authorization.k8s.io/aggregate-to-edit: 'true'
rules:
- apiGroups:
  - backupsync.dev
  resources:
  - backupsyncjobs
  verbs:
  - get
  - list
  - watch
  - create
  - update
  - patch
  - delete
  - deletecollection
- apiGroups:
  - backupsync.dev
  resources:
  - backupsyncjobs/scale
  verbs:
  - get
  - update
  - patch
- apiGroups:
  - backupsync.dev
  resources:
  - backupsyncjobs/status
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: backupsync
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: backupsync-0.1.0
rules:
- apiGroups:
  - backupsync.dev
  resources:
  - backupsyncjobs
  verbs:
  - get
  - list
  - watch
  - delete
- apiGroups:
  - backupsync.dev
  resources:
  - backupsyncjobs/status
  verbs:
  - patch
- apiGroups:
  - backupsync.dev
  resources:
  - backupsyncjobs/finalizers
  verbs:
  - update
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - get
  - list
  - watch
  - create
  - patch
  - delete
- apiGroups:
  - ''
  resources:
  - services
  verbs:
  - get
  - list
  - watch
  - create
  - patch
- apiGroups:
  - ''
  resources:
  - persistentvolumeclaims
  verbs:
  - get
  - list
  - watch
  - create
  - patch
- apiGroups:
  - ''
  resources:
  - secrets
  verbs:
  - create
- apiGroups:
  - ''
  resources:
  - events
  verbs:
  - get
  - list
  - create
  - patch
- apiGroups:
  - policy
  resources:
  - poddisruptionbudgets
  verbs:
  - get
  - list
  - watch
  - create
  - patch
  - delete
- apiGroups:
  - networking.k8s.io
  resources:
  - networkpolicies
  verbs:
  - get
  - create
  - patch
  - delete
- apiGroups:
  - ''
  resources:
  - persistentvolumes
  verbs:
  - get
- apiGroups:
  - storage.k8s.io
  resources:
  - csidrivers
  verbs:
  - get
- apiGroups:
  - ''
  resources:
  - nodes
  verbs:
  - get
  - list
  - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: backupsync
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: backupsync-0.1.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: backupsync
subjects:
- kind: ServiceAccount
  name: backupsync
  namespace: system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: backupsync-own
  namespace: system
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: backupsync-0.1.0
rules:
- apiGroups:
  - coordination.k8s.io
  resources:
  - leases
  verbs:
  - create
- apiGroups:
  - coordination.k8s.io
  resources:
  - leases
  resourceNames:
  - backupsync-operator
  verbs:
  - get
  - update
- apiGroups:
  - ''
  resources:
  - secrets
  verbs:
  - create
- apiGroups:
  - ''
  resources:
  - secrets
  resourceNames:
  - backupsync-key
  verbs:
  - get
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: backupsync-own
  namespace: system
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: backupsync-0.1.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: backupsync-own
subjects:
- kind: ServiceAccount
  name: backupsync
  namespace: system
---
apiVersion: v1
kind: Service
metadata:
  name: backupsync-metrics
  namespace: system
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: backupsync-0.1.0
spec:
  selector:
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/component: operator
  ports:
  - name: http
    port: 8080
    targetPort: http
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: backupsync
  namespace: system
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: backupsync
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: backupsync
    app.kubernetes.io/version: 0.1.0
    helm.sh/chart: backupsync-0.1.0
spec:
  replicas: 1
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels:
      app.kubernetes.io/name: backupsync
      app.kubernetes.io/instance: backupsync
      app.kubernetes.io/component: operator
  template:
    metadata:
      labels:
        app.kubernetes.io/component: operator
        app.kubernetes.io/instance: backupsync
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/name: backupsync
        app.kubernetes.io/version: 0.1.0
        helm.sh/chart: backupsync-0.1.0
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp
    spec:
      enableServiceLinks: false
      serviceAccountName: backupsync
      terminationGracePeriodSeconds: 30
      securityContext:
        fsGroup: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: operator
        image: localhost/backupsync-operator:0.1.0
        imagePullPolicy: IfNotPresent
        env:
        - name: BACKUPSYNC_NAMESPACES
          value: ''
        - name: BACKUPSYNC_ANNOTATE_NODES
          value: 'false'
        - name: BACKUPSYNC_SUSPICION_SECONDS
          value: '86400'
        - name: BACKUPSYNC_NOTICES
          value: 'true'
        - name: BACKUPSYNC_NOTICE_CORDON
          value: 'true'
        - name: BACKUPSYNC_NOTICE_TAINTS
          value: ''
        - name: BACKUPSYNC_KUEUE
          value: 'false'
        - name: BACKUPSYNC_OPENSHIFT
          value: 'false'
        - name: BACKUPSYNC_NETWORK_POLICIES
          value: 'true'
        - name: BACKUPSYNC_SCRAPERS
          value: '[]'
        - name: BACKUPSYNC_WORKER_IMAGE
          value: localhost/backupsync-worker:0.1.0
        - name: BACKUPSYNC_AGGREGATOR_IMAGE
          value: localhost/backupsync-aggregator:0.1.0
        - name: BACKUPSYNC_INSTALLER_IMAGE
          value: localhost/backupsync-operator:0.1.0
        - name: BACKUPSYNC_AGGREGATOR_PODS
          value: '{"annotations":{"cluster-autoscaler.kubernetes.io/safe-to-evict":"false","karpenter.sh/do-not-disrupt":"true"},"resources":{"requests":{"cpu":"100m","memory":"256Mi"}}}'
        - name: BACKUPSYNC_SHARD_PODS
          value: '{"annotations":{"cluster-autoscaler.kubernetes.io/safe-to-evict":"false","karpenter.sh/do-not-disrupt":"true"},"resources":{"requests":{"cpu":"100m","memory":"256Mi"}}}'
        - name: BACKUPSYNC_WORKER_PODS
          value: '{"topologySpreadConstraints":[{"maxSkew":1,"topologyKey":"kubernetes.io/hostname","whenUnsatisfiable":"ScheduleAnyway"}]}'
        - name: BACKUPSYNC_CHECKPOINT_STORAGE
          value: 25Gi
        - name: BACKUPSYNC_IMAGE_PULL_POLICY
          value: IfNotPresent
        - name: BACKUPSYNC_LEASE_NAME
          value: backupsync-operator
        - name: BACKUPSYNC_LEASE_SECONDS
          value: '15'
        - name: BACKUPSYNC_LEASE_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: BACKUPSYNC_IDENTITY
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: BACKUPSYNC_KEY_SECRET
          value: backupsync-key
        - name: BACKUPSYNC_WORKERS
          value: '2'
        - name: BACKUPSYNC_STATUS_WRITES_PER_SECOND
          value: '5'
        - name: BACKUPSYNC_PROGRESS_SECONDS
          value: '10'
        - name: BACKUPSYNC_LOG_FORMAT
          value: json
        - name: BACKUPSYNC_LOG_LEVEL
          value: INFO
        - name: BACKUPSYNC_HTTP_PORT
          value: '8080'
        - name: BACKUPSYNC_PROMETHEUS_URL
          value: ''
        - name: BACKUPSYNC_PROMETHEUS_INTERVAL_SECONDS
          value: '15'
        - name: BACKUPSYNC_PROMETHEUS_TIMEOUT_SECONDS
          value: '10'
        - name: BACKUPSYNC_PROMETHEUS_PARAMS
          value: '{}'
        - name: BACKUPSYNC_PROMETHEUS_HEADERS
          value: '{}'
        - name: BACKUPSYNC_PROMETHEUS_CREDENTIALS
          value: ''
        - name: BACKUPSYNC_PROMETHEUS_CA
          value: ''
        - name: BACKUPSYNC_PROMETHEUS_SKIP_VERIFY
          value: 'false'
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
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        resources:
          limits:
            memory: 512Mi
          requests:
            cpu: 50m
            memory: 128Mi
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - name: tmp
          mountPath: /tmp
      volumes:
      - name: tmp
        emptyDir: {}
      tolerations:
      - effect: NoExecute
        key: node.kubernetes.io/unreachable
        operator: Exists
        tolerationSeconds: 10
      - effect: NoExecute
        key: node.kubernetes.io/not-ready
        operator: Exists
        tolerationSeconds: 10
