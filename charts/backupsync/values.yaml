# -- Overrides the chart name in object names.
nameOverride: ""
# -- Overrides the full object name, which defaults to RELEASE-backupsync.
fullnameOverride: ""
# -- Labels added to every object.
commonLabels: {}
# -- Annotations added to every object.
commonAnnotations: {}

crds:
  # -- Install the BackupSyncJob CRD, and update it on `helm upgrade`.
  enabled: true
  # -- Keep the CRD, and therefore all jobs, on `helm uninstall`.
  keep: true
  # -- Annotations for the CRD.
  annotations: {}

watch:
  # -- Namespaces in which the operator runs jobs. If empty, it watches the whole cluster through a ClusterRole.
  # Otherwise it gets a Role in each namespace (which must exist) and no cluster-wide permissions; it then cannot read
  # nodes, and detects a lost node only from its pods.
  namespaces: []

# -- Number of operator pods. One is the leader, elected through a Lease; a standby takes over within seconds.
replicas: 1

image:
  # -- Registry and repository of the operator's image.
  repository: localhost/backupsync-operator
  # -- Image tag. Defaults to the chart's appVersion.
  tag: ""
  # -- Image digest (sha256:...). Takes precedence over the tag.
  digest: ""
  # -- Pull policy for the operator's image.
  pullPolicy: IfNotPresent

worker:
  image:
    # -- Registry and repository of the default worker image, used when a job does not set one.
    repository: localhost/backupsync-worker
    # -- Image tag. Defaults to the chart's appVersion.
    tag: ""
    # -- Image digest (sha256:...). Takes precedence over the tag.
    digest: ""
  # -- Defaults for worker pods, with the same fields as jobs.podDefaults, which they override. Workers are spread over
  # nodes, so that losing a node loses few of them. A constraint without labelSelector selects the workers of the same
  # job. Karpenter starts a machine for each worker that is spread, so set topologySpreadConstraints to [] if its
  # machines have room for several.
  podDefaults:
    topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway

aggregator:
  image:
    # -- Registry and repository of the default aggregator image, for jobs with training.optimizer and in DDP mode.
    repository: localhost/backupsync-aggregator
    # -- Image tag. Defaults to the chart's appVersion.
    tag: ""
    # -- Image digest (sha256:...). Takes precedence over the tag.
    digest: ""
  # -- Defaults for aggregator pods, which override jobs.podDefaults. Training stops without the aggregator, so the
  # defaults keep autoscalers from removing its node, and make a node under memory pressure first kill workers that
  # request no memory. The aggregator uses every whole CPU that it requests: request 4 for 25 Gbit links and 8 for 100
  # Gbit.
  podDefaults:
    annotations:
      cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
      karpenter.sh/do-not-disrupt: "true"
    resources:
      requests:
        cpu: 100m
        memory: 256Mi

shard:
  # -- Defaults for shard pods, which override jobs.podDefaults. Shards run the aggregator's image. Without mirrors,
  # training stops when a shard is lost, so the defaults are the same as the aggregator's. Mirrored shards get the
  # two annotations against autoscalers only if the workers' defaults have them too.
  podDefaults:
    annotations:
      cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
      karpenter.sh/do-not-disrupt: "true"
    resources:
      requests:
        cpu: 100m
        memory: 256Mi

jobs:
  # -- Size of the volume that a job gets if it has no other place for its checkpoints and its model. The claim is in the
  # default StorageClass, and outlives its job. With "", such a job loses its model when it ends.
  checkpointStorage: 25Gi
  # -- Image pull policy for jobs that do not set one.
  imagePullPolicy: IfNotPresent
  # -- Defaults for all job pods, used where neither the job nor its pod template sets a value: labels, annotations,
  # priorityClassName, nodeSelector, tolerations, imagePullSecrets, topologySpreadConstraints, and resources of the
  # worker, aggregator or shard container. gpuRuntimeClassName is the runtimeClassName of the pods in which that
  # container has a GPU limit; k3s needs nvidia.
  podDefaults: {}

# -- Secrets for pulling the operator's image: [{name: ...}].
imagePullSecrets: []

operator:
  # -- Number of jobs that are reconciled concurrently.
  workers: 2
  # -- Maximum number of progress updates per second to job statuses, across all jobs.
  statusWritesPerSecond: 5
  # -- Minimum number of seconds between two progress updates for one job.
  progressSeconds: 10
  # -- Seconds after which a standby takes over if the leader has not renewed the Lease.
  leaseSeconds: 15
  # -- Log format: json or text.
  logFormat: json
  # -- Log level: DEBUG, INFO, WARNING or ERROR.
  logLevel: INFO
  # -- Additional environment variables for the operator.
  extraEnv: []

keySecret:
  # -- Name of the Secret that holds the operator's key, from which all job keys are derived. The operator creates it if
  # it is missing. Defaults to RELEASE-backupsync-key. Anyone who can read it can impersonate any job.
  name: ""

serviceAccount:
  # -- Create a ServiceAccount for the operator.
  create: true
  # -- Name of the ServiceAccount. Defaults to RELEASE-backupsync.
  name: ""
  # -- Annotations for the ServiceAccount.
  annotations: {}

rbac:
  # -- Create the operator's roles and role bindings.
  create: true
  # -- Create ClusterRoles that add BackupSyncJobs to the built-in view, edit and admin roles.
  aggregate: true

# -- Labels of the operator's pods.
podLabels: {}
# -- Annotations of the operator's pods.
podAnnotations: {}

# -- Let OpenShift assign user and group IDs: the operator's, Prometheus's and new job pods then set no runAsUser,
# runAsGroup or fsGroup. IDs in a job's own templates are kept.
openshift: false

# -- Security context of the operator's pods; the default satisfies the restricted Pod Security level.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile:
    type: RuntimeDefault

# -- Security context of the operator's container.
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

# -- Resource requests and limits of the operator.
resources:
  requests:
    cpu: 50m
    memory: 128Mi
  limits:
    memory: 512Mi

# -- Seconds that the operator has to finish its API writes when it shuts down.
terminationGracePeriodSeconds: 30
# -- Priority class of the operator's pods.
priorityClassName: ""
# -- Node selector of the operator's pods.
nodeSelector: {}
# -- Tolerations of the operator's pods, and of the bundled Prometheus and Grafana. Unless they name the taints
# node.kubernetes.io/unreachable and not-ready, the operator leaves a failed node after 10 s, and the others after 60 s.
tolerations: []
# -- Affinity of the operator's pods.
affinity: {}
# -- Topology spread constraints of the operator's pods. A missing `labelSelector` is filled in.
topologySpreadConstraints: []

podDisruptionBudget:
  # -- Create a PodDisruptionBudget when there is more than one replica.
  enabled: true
  # -- Maximum number of operator pods that may be unavailable at once.
  maxUnavailable: 1

metrics:
  service:
    # -- Create a Service for the operator's metrics.
    enabled: true
    # -- Port of the metrics Service.
    port: 8080
    # -- Annotations for the metrics Service.
    annotations: {}
  serviceMonitor:
    # -- Create a Prometheus Operator ServiceMonitor that scrapes the BackupSync operator.
    enabled: false
    # -- What to do if the ServiceMonitor CRD is missing: skipIfMissing, failIfMissing or alwaysRender.
    renderMode: skipIfMissing
    # -- Scrape interval. Defaults to Prometheus's global interval.
    interval: ""
    # -- Labels for the ServiceMonitor.
    labels: {}
  podMonitor:
    # -- Create a Prometheus Operator PodMonitor that scrapes job pods.
    enabled: false
    # -- What to do if the PodMonitor CRD is missing: skipIfMissing, failIfMissing or alwaysRender.
    renderMode: skipIfMissing
    # -- Scrape interval. Defaults to Prometheus's global interval.
    interval: ""
    # -- Labels for the PodMonitor.
    labels: {}
  observedJobs:
    # -- Also scrape torchrun jobs that the operator does not run, such as JobSets, if their pods have the label
    # backupsync.dev/observe: "true". Applies to the bundled Prometheus and to metrics.podMonitor.
    enabled: false

prometheus:
  # -- Run a small Prometheus that scrapes the operator and job pods. Use it if the cluster has no Prometheus.
  bundled: false
  image:
    # -- Registry and repository of the bundled Prometheus's image.
    repository: prom/prometheus
    # -- Tag of the Prometheus image.
    tag: v3.15.0
    # -- Image digest (sha256:...). Takes precedence over the tag.
    digest: ""
    # -- Pull policy for the Prometheus image.
    pullPolicy: IfNotPresent
  # -- Scrape interval of the bundled Prometheus.
  scrapeInterval: 15s
  # -- How long the bundled Prometheus retains data.
  retention: 7d
  # -- Maximum size of the retained data, such as 4GB. The time or size limit that is reached first applies. If empty,
  # there is no size limit.
  retentionSize: ""
  storage:
    # -- Size of the Prometheus volume, such as 8Gi. If empty, an emptyDir is used and the data is lost with the pod.
    size: ""
    # -- Storage class of the volume. Defaults to the cluster's default class.
    storageClassName: ""
  # -- Resource requests and limits of the bundled Prometheus.
  resources:
    requests:
      cpu: 50m
      memory: 256Mi
    limits:
      memory: 1Gi
  # -- Base URL (without /api/v1/query) of the Prometheus that the operator queries for workers' step times. If empty,
  # the bundled Prometheus is used; without that, straggler detection is off.
  url: ""
  auth:
    # -- Secret in the operator's namespace with credentials for Prometheus: the key `token` (Bearer), or `username` and
    # `password` (Basic). If empty, queries are not authenticated.
    secret: ""
  tls:
    # -- Secret with the CA certificate for verifying the Prometheus server. Defaults to the system's trusted CAs.
    caSecret: ""
    # -- Key of the CA certificate in that Secret.
    caKey: ca.crt
    # -- Skip certificate verification. An attacker on the network path can then fake which workers are slow.
    insecureSkipVerify: false
  # -- Seconds between two queries for one job.
  intervalSeconds: 15
  # -- Query timeout in seconds.
  timeoutSeconds: 10
  # -- Additional parameters for every query, for example for Thanos: {dedup: "true"}.
  extraParams: {}
  # -- Additional HTTP headers for every query, for example for Mimir: {X-Scope-OrgID: team}.
  headers: {}

stragglers:
  # -- Let the operator annotate nodes that it suspects of slowing workers down, for jobs that set
  # spec.stragglers.annotateNodes. Grants permission to patch nodes. Has no effect if watch.namespaces is set.
  annotateNodes: false
  # -- Seconds for which new pods prefer other nodes after a worker was found to be slow on a node. With 0, no node is
  # suspected, and only the replacement of a slow worker avoids that worker's node.
  suspicionSeconds: 86400

notices:
  # -- Start replacement workers in advance when a taint shows that their node is about to be removed. Has no effect if
  # watch.namespaces is set.
  enabled: true
  # -- Also treat a cordoned node as about to be removed, because every drain starts with a cordon.
  cordon: true
  # -- Additional taint keys that announce a node's removal. Those of Kubernetes, Cluster Autoscaler, Karpenter, GKE,
  # AKS and AWS Node Termination Handler are built in.
  extraTaints: []

kueue:
  # -- Let Kueue admit jobs that have a queue label, with all their pods at once. Grants permission to write Workloads
  # and to read flavors and priority classes. If disabled, the label is ignored.
  enabled: false

dashboards:
  # -- Create ConfigMaps with the Grafana dashboards, for the dashboard sidecar of Grafana's chart.
  enabled: false
  # -- Namespace of the ConfigMaps, which the sidecar must watch. Defaults to the release namespace.
  namespace: ""
  # -- Labels that the sidecar uses to find the ConfigMaps.
  labels:
    grafana_dashboard: "1"
  # -- Annotations for the ConfigMaps. The sidecar reads the folder from them if it has folderAnnotation:
  # grafana_folder.
  annotations:
    grafana_folder: BackupSync

grafana:
  # -- Run a small Grafana with the dashboards, to open with `kubectl port-forward`. It is read-only, has no login and
  # stores nothing. Requires prometheus.bundled.
  bundled: false
  image:
    # -- Registry and repository of the bundled Grafana's image.
    repository: grafana/grafana
    # -- Tag of the Grafana image.
    tag: 12.4.16
    # -- Image digest (sha256:...). Takes precedence over the tag.
    digest: ""
    # -- Pull policy for the Grafana image.
    pullPolicy: IfNotPresent
  # -- Resource requests and limits of the bundled Grafana.
  resources:
    requests:
      cpu: 50m
      memory: 128Mi
    limits:
      memory: 1Gi

alerts:
  # -- Create a Prometheus Operator PrometheusRule with the alerts. The bundled Prometheus always has them.
  enabled: false
  # -- What to do if the PrometheusRule CRD is missing: skipIfMissing, failIfMissing or alwaysRender.
  renderMode: skipIfMissing
  # -- Labels that the Prometheus Operator uses to select the PrometheusRule.
  labels: {}
  # -- Base URL of the runbooks; ALERT.md is appended. Defaults to docs/runbooks, their path in the BackupSync
  # repository.
  runbookUrl: ""
  # -- Names of alerts to disable.
  disabled: []
  # -- Severity overrides by alert name: {BackupSyncJobStalled: critical}.
  severities: {}

networkPolicy:
  # -- Admit only a DDP job's own pods to its workers, apart from their metrics and declared ports, and only the chart's
  # own pods to the bundled Prometheus and Grafana.
  defaultPolicies: true
  operator:
    # -- Allow ingress to the operator only on its HTTP port. Kubelet probes come from the node, which network plugins
    # always allow. If false, the chart creates no policy for the bundled Prometheus and Grafana either.
    enabled: true
  jobs:
    # -- Allow ingress to job pods only from job pods in the same namespace, the operator and Prometheus. A program that
    # opens its own port needs an additional policy.
    enabled: false
    # -- Namespaces in which to create the policy. Defaults to watch.namespaces. Must not be empty if the policy is
    # enabled.
    namespaces: []
  # -- NetworkPolicy peers that may scrape metrics, in addition to the bundled Prometheus. If empty, anyone may reach
  # the metrics ports.
  prometheus: []
  # -- NetworkPolicy peers that may query the bundled Prometheus in addition to the operator and the bundled Grafana,
  # such as your own Grafana.
  prometheusClients: []
