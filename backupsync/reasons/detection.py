"""Reasons of the conditions and events of straggler detection."""

from backupsync.reasons import groups

STRAGGLERS_NAMED = groups.STRAGGLERS_PRESENT.declare(
    "StragglersNamed",
    "The workers in the message are stragglers and have not recovered.",
    remedy="See the [remediations](break-even-rule.md#remediation) and the [guards that "
    "suppress them](break-even-rule.md#guards). The worker's assessment names the guard.",
)
NO_STRAGGLERS = groups.STRAGGLERS_PRESENT.declare(
    "NoStragglers", "Detection is running, and no worker is persistently slow."
)
NOT_JUDGED = groups.STRAGGLERS_PRESENT.declare(
    "NotJudged",
    "No worker can be assessed at the moment: the aggregator does not respond, no window has ended, all "
    "workers are warming up, or metrics are missing.",
    remedy="If this persists, see the condition [MetricsAvailable](#condition-metricsavailable).",
    also=[groups.METRICS_AVAILABLE],
)

METRICS_FRESH = groups.METRICS_AVAILABLE.declare("MetricsFresh", "Detection has the metrics that it needs.")
NO_WINDOW_YET = groups.METRICS_AVAILABLE.declare(
    "NoWindowYet",
    "The aggregator responds, but no window has ended yet.",
    remedy="Wait; `stragglers.window` sets the length.",
)
METRICS_MISSING = groups.METRICS_AVAILABLE.declare(
    "MetricsMissing",
    "There are no series for this job's aggregator.",
    remedy="Check that it is scraped, with the labels that the chart's PodMonitor sets.",
)
METRICS_STALE = groups.METRICS_AVAILABLE.declare(
    "MetricsStale",
    "The latest scrape is older than `stragglers.staleSeconds`.",
    remedy="Check whether scrapes fail (`up`), or the scrape interval is longer than that.",
)
METRICS_FROM_THE_FUTURE = groups.METRICS_AVAILABLE.declare(
    "MetricsFromTheFuture",
    "The latest scrape is ahead of the operator's clock.",
    remedy="Synchronize the clocks.",
)
METRICS_AMBIGUOUS = groups.METRICS_AVAILABLE.declare(
    "MetricsAmbiguous",
    "Several targets claim to be this job's aggregator. The message names the labels in which they differ.",
    remedy="Scrape it only once, with its own labels.",
)
METRICS_INVALID = groups.METRICS_AVAILABLE.declare(
    "MetricsInvalid",
    "The scraped metrics are invalid: there is no window number, or no worker has metrics.",
    remedy="Check what exports them. The message shows the value found.",
)
NOT_ASKED_YET = groups.METRICS_AVAILABLE.declare(
    "NotAskedYet",
    "The operator has only just started to query Prometheus for this job. (A restarted operator leaves the "
    "condition unchanged until the first response.)",
    remedy="Wait; `prometheus.intervalSeconds` sets the interval.",
)
LABELS_CLASH = groups.METRICS_AVAILABLE.declare(
    "LabelsClash",
    "The target has a label (such as `rank`) that its series also have, and overrides theirs.",
    remedy="Remove the label in the message from the aggregator's target.",
)
PROMETHEUS_UNREACHABLE = groups.METRICS_AVAILABLE.declare(
    "PrometheusUnreachable",
    "Nothing responds at the address in the message.",
    remedy="Check that Prometheus is running, the hostname is right, and no NetworkPolicy blocks the "
    "operator.",
)
PROMETHEUS_TIMEOUT = groups.METRICS_AVAILABLE.declare(
    "PrometheusTimeout",
    "The response was not complete within `prometheus.timeoutSeconds`.",
    remedy="Reduce the load on Prometheus, or raise the timeout.",
)
PROMETHEUS_UNTRUSTED = groups.METRICS_AVAILABLE.declare(
    "PrometheusUntrusted",
    "The server's certificate is not trusted, or is for another hostname.",
    remedy="Check `prometheus.tls.caSecret` and the hostname in `prometheus.url`.",
)
PROMETHEUS_UNAUTHORIZED = groups.METRICS_AVAILABLE.declare(
    "PrometheusUnauthorized",
    "Prometheus rejected the credentials.",
    remedy="Check `prometheus.auth.secret`.",
)
PROMETHEUS_REDIRECTS = groups.METRICS_AVAILABLE.declare(
    "PrometheusRedirects",
    "The request was redirected, for example to a login page. The operator does not follow redirects with "
    "its credentials.",
    remedy="Set `prometheus.url` to an address that responds directly.",
)
PROMETHEUS_OVERLOADED = groups.METRICS_AVAILABLE.declare(
    "PrometheusOverloaded",
    "Prometheus is rate-limiting queries (429).",
    remedy="Raise `prometheus.intervalSeconds`, or the server's limits.",
)
PROMETHEUS_FAILED = groups.METRICS_AVAILABLE.declare(
    "PrometheusFailed", "Prometheus returned a server error.", remedy="Read its log."
)
NOT_PROMETHEUS = groups.METRICS_AVAILABLE.declare(
    "NotPrometheus",
    "The response is not from Prometheus: it is a web page, or the path does not exist.",
    remedy="Check `prometheus.url`: it is the part before `/api/v1/query`.",
)
QUERY_REFUSED = groups.METRICS_AVAILABLE.declare(
    "QueryRefused",
    "Prometheus rejects the query as invalid or too large. The message quotes its error.",
    remedy="Check its query limits.",
)
ANSWER_INVALID = groups.METRICS_AVAILABLE.declare(
    "AnswerInvalid",
    "The response does not match the query.",
    remedy="Check any proxy between Prometheus and the operator.",
)
ANSWER_INCOMPLETE = groups.METRICS_AVAILABLE.declare(
    "AnswerIncomplete",
    "Prometheus warns of a partial response, as Thanos does while a store is down, and the response has no "
    "data for this job.",
    remedy="Read the warning.",
)
ANSWER_TOO_LARGE = groups.METRICS_AVAILABLE.declare(
    "AnswerTooLarge",
    "The response was too large and was cut off.",
    remedy="Check what else exports series with this aggregator's labels.",
)
CLOCKS_DIFFER = groups.METRICS_AVAILABLE.declare(
    "ClocksDiffer",
    "The clocks of Prometheus and the operator differ by more than half of `stragglers.staleSeconds`.",
    remedy="Synchronize the clocks.",
)
CREDENTIALS_MISSING = groups.METRICS_AVAILABLE.declare(
    "CredentialsMissing",
    "The Secret of `prometheus.auth` holds neither `token` nor `username` and `password`.",
    remedy="Check the Secret's keys.",
)
AUTHORITY_UNREADABLE = groups.METRICS_AVAILABLE.declare(
    "AuthorityUnreadable",
    "The CA certificate of `prometheus.tls` is missing or invalid.",
    remedy="Check the Secret and `prometheus.tls.caKey`.",
)
NOT_CONFIGURED = groups.METRICS_AVAILABLE.declare(
    "NotConfigured",
    "The operator has no Prometheus configured, so it cannot read this job's metrics.",
    remedy="Install the chart with `prometheus.url=...`, or with `prometheus.bundled=true`.",
)
AGGREGATOR_SILENT = groups.METRICS_AVAILABLE.declare(
    "AggregatorSilent",
    "The aggregator does not respond, so workers cannot be assessed.",
    remedy="See the condition [Ready](#condition-ready).",
)

SHARD_BUDGET_EXHAUSTED = groups.STRAGGLER_EVENTS.declare(
    "ShardBudgetExhausted",
    "A slow shard stays, because the moves of slow shards have reached `stragglers.budget`. They are "
    "counted apart from the remediations of workers.",
    remedy="Moving did not help: give the shards more CPU or a faster link.",
)
STRAGGLER_DETECTED = groups.STRAGGLER_EVENTS.declare(
    "StragglerDetected",
    "A worker is persistently slow. The message says how slow compared with its peers, for how long, and "
    "where it spends its time.",
    remedy="See [straggler detection](../guide/how-it-works.md#when-a-slow-pod-is-replaced). In mode "
    "Observe, no action is taken.",
)
STRAGGLER_RECOVERED = groups.STRAGGLER_EVENTS.declare(
    "StragglerRecovered",
    "The straggler is as fast as its peers again. After a restart or a replacement under the "
    "break-even rule, the message gives the job's measured speed before and after it.",
)
STRAGGLER_STILL_SLOW = groups.STRAGGLER_EVENTS.declare(
    "StragglerStillSlow",
    "A restart or replacement has not helped. After a replacement, the cost of the next one doubles.",
    remedy="Look for a cause that the nodes share, or that belongs to the rank.",
)
STRAGGLER_NOT_REPLACED = groups.STRAGGLER_EVENTS.declare(
    "StragglerNotReplaced",
    "Replacing the straggler would pay now, but the mode is Observe. The message says what it would save.",
    remedy="Set `stragglers.mode: Enforce`.",
)
STRAGGLER_RESTARTED = groups.STRAGGLER_EVENTS.declare(
    "StragglerRestarted",
    "The straggler is restarted in place. That is tried first while spare backups remain, and under the "
    "break-even rule only if the evidence points to the process.",
)
STRAGGLER_SURGED = groups.STRAGGLER_EVENTS.declare(
    "StragglerSurged",
    "A replacement starts while the slow worker keeps running. It starts on another node, unless the "
    "cluster has only one.",
)
REPLACEMENT_PENDING = groups.STRAGGLER_EVENTS.declare(
    "ReplacementPending",
    "The new pod for a slow worker has no node yet, or a ResourceQuota refuses it. Training continues with "
    "the slow worker, and the job keeps trying.",
    remedy="The message says [what is missing](break-even-rule.md#on-a-full-cluster).",
)
STRAGGLER_DELETED = groups.STRAGGLER_EVENTS.declare(
    "StragglerDeleted",
    "A ResourceQuota has no room for one more pod, so the slow pod is deleted before its replacement starts. "
    "Backup workers keep the job training meanwhile.",
)
STRAGGLER_REPLACED = groups.STRAGGLER_EVENTS.declare(
    "StragglerReplaced",
    "The replacement has taken over, and the slow pod is deleted.",
    remedy="Inspect the old node if it happens there again.",
)
SURGE_CANCELLED = groups.STRAGGLER_EVENTS.declare(
    "SurgeCancelled",
    "The replacement found no room within `surge.pendingSeconds`, did not start in time, or has yielded to a "
    "pod that training needs. The slow worker stays. Under the break-even rule, one without room uses no "
    "budget, and is [tried again](break-even-rule.md#on-a-full-cluster). "
    "A DDP job also cancels it if the new pod fails, or if [no step ends in "
    "time](ddp.md#replacing-a-slow-worker).",
    remedy="Free capacity on another node, or raise the ResourceQuota if the message names one.",
)
STRAGGLER_DRY_RUN = groups.STRAGGLER_EVENTS.declare(
    "StragglerDryRun",
    "The mode is DryRun, and the message names the remediation that would have been applied.",
    remedy="Switch to mode Enforce if you agree with it.",
)
STRAGGLER_FOLLOWS_RANK = groups.STRAGGLER_EVENTS.declare(
    "StragglerFollowsRank",
    "The rank was slow in the same way on two nodes. The threshold rule takes no further action, and the "
    "break-even rule tries another node only after much more lost time.",
    remedy="Look for something specific to this rank: a volume, or code that depends on the rank.",
)
STRAGGLER_BUDGET_EXHAUSTED = groups.STRAGGLER_EVENTS.declare(
    "StragglerBudgetExhausted",
    "`stragglers.budget` is used up. No further action is taken until the oldest remediation is "
    "`periodSeconds` old.",
    remedy="Check the causes in earlier events to see why the remediations did not help.",
)
STRAGGLERS_JOB_WIDE = groups.STRAGGLER_EVENTS.declare(
    "StragglersJobWide",
    "The circuit breaker opened, or (`Normal`) closed again. While the whole job is slow, no worker is "
    "replaced.",
    remedy="Check the network, the storage, or a slower build; the workers are not the cause.",
)
TOO_SHORT_TO_JUDGE = groups.STRAGGLER_EVENTS.declare(
    "TooShortToJudge",
    "Under the rule Threshold, training will end before a straggler could be detected.",
    remedy="Shorten the windows if it matters: see [detection time](threshold-rule.md#detection-time).",
)
CPU_OVERSUBSCRIBED = groups.STRAGGLER_EVENTS.declare(
    "CPUOversubscribed",
    "The workers on this machine compete for CPU (local runs), so none is restarted or replaced.",
    remedy="Run fewer workers, or fewer threads each.",
)
NODES_NOT_ANNOTATED = groups.STRAGGLER_EVENTS.declare(
    "NodesNotAnnotated",
    "The job sets `stragglers.annotateNodes`, but this operator is not allowed to annotate nodes. Nothing "
    "else is affected.",
    remedy="See [suspected nodes](../advanced/node-maintenance.md#tell-other-tools), or remove the field.",
)
