# Every value of the chart set to something else than its default, so that every branch renders.
nameOverride: bs
fullnameOverride: everything
commonLabels: {team: training}
commonAnnotations: {example.com/owner: training}
crds: {enabled: true, keep: false, annotations: {example.com/crd: "yes"}}
watch: {namespaces: [team-a, team-b]}
replicas: 2
image: {repository: registry.example.com/operator, tag: "1.2", digest: "", pullPolicy: Always}
worker:
  image: {repository: registry.example.com/worker, tag: "1.3", digest: ""}
  podDefaults: {tolerations: [{key: nvidia.com/gpu, operator: Exists}], resources: {limits: {nvidia.com/gpu: 1}}}
aggregator:
  image:
    repository: registry.example.com/aggregator
    tag: "1.4"
    digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
  podDefaults: {annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict: null}, priorityClassName: high}
shard:
  podDefaults: {nodeSelector: {pool: stable}}
jobs:
  checkpointStorage: 50Gi
  imagePullPolicy: Always
  podDefaults:
    labels: {team: training}
    annotations: {example.com/owner: training}
    priorityClassName: low
    nodeSelector: {pool: training}
    tolerations: [{key: dedicated, value: training, effect: NoSchedule}]
    imagePullSecrets: [{name: registry}]
    resources: {requests: {memory: 1Gi}}
imagePullSecrets: [{name: registry}]
operator:
  workers: 8
  statusWritesPerSecond: 2.5
  progressSeconds: 20
  leaseSeconds: 30
  logFormat: text
  logLevel: DEBUG
  extraEnv: [{name: HTTPS_PROXY, value: "http://proxy:3128"}]
keySecret: {name: the-key}
serviceAccount: {create: true, name: runner, annotations: {example.com/role: runner}}
rbac: {create: true, aggregate: true}
podLabels: {example.com/tier: control}
podAnnotations: {example.com/scrape: "no"}
podSecurityContext: {runAsNonRoot: true, supplementalGroups: [1000], seccompProfile: {type: RuntimeDefault}}
securityContext:
  {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, runAsGroup: 1000, capabilities: {drop: [ALL]}}
resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {cpu: "1", memory: 1Gi}}
terminationGracePeriodSeconds: 45
priorityClassName: system-cluster-critical
nodeSelector: {kubernetes.io/os: linux}
tolerations: [{key: dedicated, operator: Exists, effect: NoSchedule}]
affinity:
  nodeAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 1
        preference: {matchExpressions: [{key: example.com/zone, operator: In, values: [a]}]}
topologySpreadConstraints:
  - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway}
podDisruptionBudget: {enabled: true, maxUnavailable: 50%}
metrics:
  service: {enabled: true, port: 9090, annotations: {example.com/scrape: "yes"}}
  serviceMonitor: {enabled: true, renderMode: alwaysRender, interval: 30s, labels: {release: prometheus}}
  podMonitor: {enabled: true, renderMode: alwaysRender, interval: 15s, labels: {release: prometheus}}
  observedJobs: {enabled: true}
prometheus:
  bundled: true
  image: {repository: registry.example.com/prometheus, tag: "3", digest: "", pullPolicy: Always}
  scrapeInterval: 30s
  retention: 30d
  retentionSize: 4GB
  storage: {size: 8Gi, storageClassName: fast}
  resources: {requests: {cpu: 100m, memory: 1Gi}, limits: {memory: 2Gi}}
  url: https://thanos.example.com/team
  auth: {secret: thanos}
  tls: {caSecret: thanos, caKey: tls.crt, insecureSkipVerify: true}
  intervalSeconds: 30
  timeoutSeconds: 5
  extraParams: {dedup: "true"}
  headers: {X-Scope-OrgID: team}
stragglers: {annotateNodes: true, suspicionSeconds: 3600}
notices: {enabled: false, cordon: false, extraTaints: [example.com/retiring]}
kueue: {enabled: true}
dashboards: {enabled: true, namespace: team-b, labels: {dashboards: grafana}, annotations: {folder: Training}}
grafana:
  bundled: true
  image: {repository: mirror/grafana, tag: "12", pullPolicy: Always, digest: "sha256:cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc"}
  resources: {limits: {memory: 2Gi}}
alerts:
  enabled: true
  renderMode: alwaysRender
  labels: {release: prometheus}
  runbookUrl: https://runbooks.example.com/backupsync
  disabled: [BackupSyncIterationSlowdown]
  severities: {BackupSyncJobStalled: critical}
networkPolicy:
  defaultPolicies: true
  operator: {enabled: true}
  jobs: {enabled: true, namespaces: [team-a]}
  prometheus:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  prometheusClients:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: grafana}}
openshift: true
