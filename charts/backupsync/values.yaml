# -- In place of the chart's name in the names of objects.
nameOverride: ""
# -- In place of RELEASE-backupsync as the name of objects.
fullnameOverride: ""
# -- Labels of every object.
commonLabels: {}
# -- Annotations of every object.
commonAnnotations: {}

crds:
  # -- Install the BackupSyncJob CRD, and bring it up to date by `helm upgrade`.
  enabled: true
  # -- Leave the CRD, and with it every job, in place at `helm uninstall`.
  keep: true
  # -- Annotations of the CRD.
  annotations: {}

watch:
  # -- Namespaces whose jobs this operator runs. Empty: the whole cluster, by a ClusterRole. Otherwise a Role in
  # each of them (which must exist) and no right on the cluster: nodes are then out of its sight, and a lost node
  # is judged by its pods alone.
  namespaces: []

# -- Operator pods. One is active, by a Lease; a second one takes over within seconds.
replicas: 1

image:
  # -- Registry and repository of the operator's image.
  repository: localhost/backupsync-operator
  # -- Tag; by default the chart's appVersion.
  tag: ""
  # -- Digest (sha256:...), which wins over the tag.
  digest: ""
  # -- When the kubelet pulls it.
  pullPolicy: IfNotPresent

worker:
  image:
    # -- Registry and repository of the image of jobs whose worker container names none.
    repository: localhost/backupsync-worker
    # -- Tag; by default the chart's appVersion.
    tag: ""
    # -- Digest (sha256:...), which wins over the tag.
    digest: ""
  # -- The same as jobs.podDefaults for pods of workers alone; what is here wins. Workers spread over nodes, so that one
  # lost node costs few of them; a constraint without labelSelector counts the workers of the same job.
  podDefaults:
    topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway

aggregator:
  image:
    # -- Registry and repository of the image of jobs whose aggregator container names none.
    repository: localhost/backupsync-aggregator
    # -- Tag; by default the chart's appVersion.
    tag: ""
    # -- Digest (sha256:...), which wins over the tag.
    digest: ""
  # -- The same for pods of aggregators alone. All of a job's training passes through it: a node that runs out of memory
  # kills workers that request none before it, and autoscalers leave its node alone. It uses its whole CPUs: request 4
  # for links of 25 Gbit, and 8 for 100 Gbit.
  podDefaults:
    annotations:
      cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
      karpenter.sh/do-not-disrupt: "true"
    resources:
      requests:
        cpu: 100m
        memory: 256Mi

jobs:
  # -- When the kubelet pulls the images of jobs that do not say.
  imagePullPolicy: IfNotPresent
  # -- What pods of jobs get where neither job nor template says anything: labels, annotations, priorityClassName,
  # nodeSelector, tolerations, imagePullSecrets, topologySpreadConstraints, and resources of the worker's or aggregator's
  # container.
  podDefaults: {}

# -- Secrets with credentials of the operator's registry: [{name: ...}].
imagePullSecrets: []

operator:
  # -- Jobs that are reconciled at the same time.
  workers: 2
  # -- Most writes of progress per second, over all jobs.
  statusWritesPerSecond: 5
  # -- Shortest time between two writes of progress of one job, in seconds.
  progressSeconds: 10
  # -- Seconds without a renewal of the Lease after which a standby takes over.
  leaseSeconds: 15
  # -- Form of the log, json or text.
  logFormat: json
  # -- Least severe lines of the log: DEBUG, INFO, WARNING or ERROR.
  logLevel: INFO
  # -- Further environment variables of the operator.
  extraEnv: []

keySecret:
  # -- Secret with the operator's key, from which the keys of all jobs derive; made by the operator when it is
  # missing. Empty: RELEASE-backupsync-key. Anyone who reads it can speak for any job.
  name: ""

serviceAccount:
  # -- Make a ServiceAccount.
  create: true
  # -- Its name; by default RELEASE-backupsync.
  name: ""
  # -- Its annotations.
  annotations: {}

rbac:
  # -- Make the operator's roles and bindings.
  create: true
  # -- Make ClusterRoles that add BackupSyncJobs to the view, edit and admin roles.
  aggregate: true

# -- Labels of the operator's pods.
podLabels: {}
# -- Annotations of the operator's pods.
podAnnotations: {}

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

# -- Requests and limits of the operator.
resources:
  requests:
    cpu: 50m
    memory: 128Mi
  limits:
    memory: 512Mi

# -- Seconds the operator has to finish what it is writing.
terminationGracePeriodSeconds: 30
# -- Priority class of the operator's pods.
priorityClassName: ""
# -- Node selector of the operator's pods.
nodeSelector: {}
# -- Tolerations of the operator's pods.
tolerations: []
# -- Affinity of the operator's pods.
affinity: {}
# -- Topology spread constraints of the operator's pods; `labelSelector` is filled in where it is absent.
topologySpreadConstraints: []

podDisruptionBudget:
  # -- Make a PodDisruptionBudget when there is more than one replica.
  enabled: true
  # -- Operator pods that may be down at once.
  maxUnavailable: 1

metrics:
  service:
    # -- Make a Service for the operator's metrics.
    enabled: true
    # -- Its port.
    port: 8080
    # -- Its annotations.
    annotations: {}
  serviceMonitor:
    # -- Make a ServiceMonitor of the Prometheus operator for the operator.
    enabled: false
    # -- Where its CRD is missing: skipIfMissing, failIfMissing or alwaysRender.
    renderMode: skipIfMissing
    # -- Scrape interval; by default Prometheus's own.
    interval: ""
    # -- Its labels.
    labels: {}
  podMonitor:
    # -- Make a PodMonitor of the Prometheus operator for the pods of jobs.
    enabled: false
    # -- Where its CRD is missing: skipIfMissing, failIfMissing or alwaysRender.
    renderMode: skipIfMissing
    # -- Scrape interval; by default Prometheus's own.
    interval: ""
    # -- Its labels.
    labels: {}

prometheus:
  # -- Run a small Prometheus that scrapes the operator and the pods of jobs: for who has none.
  bundled: false
  image:
    # -- Registry and repository of the bundled Prometheus's image.
    repository: prom/prometheus
    # -- Its tag.
    tag: v3.15.0
    # -- Digest (sha256:...), which wins over the tag.
    digest: ""
    # -- When the kubelet pulls it.
    pullPolicy: IfNotPresent
  # -- Time between two scrapes of the bundled Prometheus.
  scrapeInterval: 15s
  # -- How long the bundled Prometheus keeps what it scraped.
  retention: 7d
  # -- Most that it keeps on disk, as 4GB; whichever of the two is reached first. Empty: no such bound.
  retentionSize: ""
  storage:
    # -- Size of its volume, as 8Gi. Empty: an emptyDir, which goes with the pod.
    size: ""
    # -- Storage class of the volume; by default the cluster's.
    storageClassName: ""
  # -- Requests and limits of the bundled Prometheus.
  resources:
    requests:
      cpu: 50m
      memory: 256Mi
    limits:
      memory: 1Gi
  # -- Prometheus that the operator asks how fast each worker is, up to where /api/v1/query begins. Empty: the bundled
  # one, if there is one; otherwise stragglers are not looked for.
  url: ""
  auth:
    # -- Secret in the operator's namespace by which it shows who it is: with the key `token` (Bearer), or `username`
    # and `password` (Basic). Empty: nothing is shown.
    secret: ""
  tls:
    # -- Secret with the certificate of the authority that signed the server's; by default the system's own are
    # believed.
    caSecret: ""
    # -- Its key.
    caKey: ca.crt
    # -- Take any certificate. Anyone who is on the way can then lie about who is slow.
    insecureSkipVerify: false
  # -- Seconds between two questions about one job.
  intervalSeconds: 15
  # -- Seconds that an answer may take.
  timeoutSeconds: 10
  # -- Further parameters of every question, as Thanos takes them: {dedup: "true"}.
  extraParams: {}
  # -- Further headers of every question, as Mimir takes them: {X-Scope-OrgID: team}.
  headers: {}

stragglers:
  # -- Let the operator annotate nodes that are suspected of slowing workers down, for jobs that ask for it
  # (spec.stragglers.annotateNodes): the right to patch nodes. Without effect where watch.namespaces is set.
  annotateNodes: false

notices:
  # -- Start successors of workers whose node announces its end by a taint, while they still work. Without effect where
  # watch.namespaces is set.
  enabled: true
  # -- Take a cordon for such a notice: every drain begins with one.
  cordon: true
  # -- Keys of further taints that are a notice, beside those of Kubernetes, Cluster Autoscaler, Karpenter, GKE and AWS
  # Node Termination Handler.
  extraTaints: []

kueue:
  # -- Have Kueue admit jobs that are labelled with a queue, each as a whole: the right to write Workloads, and to read
  # flavors and priority classes. Without it the label does nothing.
  enabled: false

dashboards:
  # -- Make ConfigMaps with the Grafana dashboards, which the sidecar of Grafana's chart takes in.
  enabled: false
  # -- Namespace of the ConfigMaps; by default the release's. The sidecar must watch it.
  namespace: ""
  # -- Labels by which the sidecar finds them.
  labels:
    grafana_dashboard: "1"
  # -- Annotations; of these the sidecar takes the folder, if it is told so (folderAnnotation: grafana_folder).
  annotations:
    grafana_folder: BackupSync

alerts:
  # -- Make a PrometheusRule of the Prometheus operator. The bundled Prometheus has the rules in any case.
  enabled: false
  # -- Where its CRD is missing: skipIfMissing, failIfMissing or alwaysRender.
  renderMode: skipIfMissing
  # -- Its labels, by which the Prometheus operator finds it.
  labels: {}
  # -- Where the runbooks are: ALERT.md is appended. Empty: docs/runbooks, their place in BackupSync's repository.
  runbookUrl: ""
  # -- Alerts to leave out, by name.
  disabled: []
  # -- Severities of alerts by name, in place of ours: {BackupSyncJobStalled: critical}.
  severities: {}

networkPolicy:
  operator:
    # -- Admit to the operator nothing but its HTTP port. The kubelet's probes come from the node, which enforcers
    # admit.
    enabled: true
  jobs:
    # -- Admit to pods of jobs only pods of jobs in the same namespace, the operator, and Prometheus. A program that
    # opens a port of its own needs a policy of its own.
    enabled: false
    # -- Namespaces to make the policy in; by default those of watch.namespaces. Must not be empty if enabled.
    namespaces: []
  # -- Who may scrape besides the bundled Prometheus: peers as a NetworkPolicy has them. Empty: everyone, on the metrics
  # ports alone.
  prometheus: []
  # -- Who may ask the bundled Prometheus besides the operator, Grafana say. Empty: everyone.
  prometheusClients: []
