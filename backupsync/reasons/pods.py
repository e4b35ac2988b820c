"""Reasons for which a pod does not start: first those of Kubernetes, then the operator's own."""

from backupsync.reasons import groups

UNSCHEDULABLE = groups.PODS.declare(
    "Unschedulable",
    "No node has enough capacity, or none matches the selectors, affinity, taints or volumes. The message "
    "is the scheduler's, node by node. With `hostNetwork`, a node fits only one worker and one aggregator, "
    "because they use host ports. If a PVC of the pod cannot be bound, the message says why, as for "
    "[ClaimNotBound](#claimnotbound).",
    remedy="Lower `requests`, add nodes, or correct the selector. `backupsync scale NAME --workers N` works "
    "while the job waits. If a StorageClass is missing, create it or make one the default, and the job "
    "continues.",
)
CLAIM_NOT_BOUND = groups.PODS.declare(
    "ClaimNotBound",
    "A PVC of the pod has no volume 30 seconds after provisioning began, and the CSI driver of its "
    "StorageClass has not responded or reports an error. A driver that is still creating the volume causes "
    "no such warning.",
    remedy="Install the driver or correct the error, and the job continues. If the class refuses "
    "ReadWriteMany, delete the job and its PVC, and choose [a class for shared "
    "files](../guide/install.md#on-eks-gke-aks-and-k3s).",
)
SCHEDULING_GATED = groups.PODS.declare(
    "SchedulingGated",
    "A scheduling gate holds the pod back (`spec.schedulingGates`, a queueing system).",
    remedy="The system that set the gate removes it.",
)
IMAGE_PULL_BACK_OFF = groups.PODS.declare(
    "ImagePullBackOff",
    "The image cannot be pulled. `ErrImagePull` is also reported as this.",
    remedy="Check the name, the tag and `imagePullSecrets`. A job's images are fixed when it starts or "
    "resumes (`status.images`).",
)
ERR_IMAGE_NEVER_PULL = groups.PODS.declare(
    "ErrImageNeverPull",
    "`imagePullPolicy` is `Never`, and the node does not have the image.",
    remedy="Load it into every node, or use `IfNotPresent`.",
)
INVALID_IMAGE_NAME = groups.PODS.declare(
    "InvalidImageName", "The image's name is malformed.", remedy="Correct it in the template."
)
CREATE_CONTAINER_CONFIG_ERROR = groups.PODS.declare(
    "CreateContainerConfigError",
    "A ConfigMap, Secret or key that the template refers to is missing, or `runAsNonRoot` is set for an "
    "image that runs as root.",
    remedy="Create the missing object; the kubelet retries.",
)
CREATE_CONTAINER_ERROR = groups.PODS.declare(
    "CreateContainerError",
    "The runtime could not create the container.",
    remedy="Read the message; the cause is usually a mount or a command.",
)
RUN_CONTAINER_ERROR = groups.PODS.declare(
    "RunContainerError",
    "The runtime could not start the process: the command is not in the image, or is not executable.",
    remedy="Check the template's `command`.",
)
CRASH_LOOP_BACK_OFF = groups.PODS.declare(
    "CrashLoopBackOff",
    "A native sidecar (an init container with `restartPolicy: Always`) keeps failing. The message has its "
    "exit code and last log line.",
    remedy="`backupsync logs NAME --rank R` shows its log.",
)
FAILED_MOUNT = groups.PODS.declare(
    "FailedMount",
    "The kubelet cannot mount a volume, usually because its ConfigMap, Secret or key is missing. Other "
    "warnings of the kubelet, such as `FailedAttachVolume`, appear under their own reasons, too. Those "
    "that are common during a healthy start are reported only after 30 seconds.",
    remedy="Create what the message names, such as the ConfigMap of `program.configMap` with `kubectl create "
    "configmap NAME --from-file=train.py`. The job continues when the kubelet retries, which can take two "
    "minutes. After a node was lost, see [lost "
    "nodes](../advanced/node-maintenance.md#lost-nodes).",
)
INITIALIZING = groups.PODS.declare(
    "Initializing",
    "After 30 seconds an init container is still running, or a container has not passed its startup probe.",
    remedy="`backupsync logs NAME --rank R` (or `--aggregator`) shows its log.",
)
PULLING = groups.PODS.declare(
    "Pulling",
    "After 30 seconds the node is still pulling an image.",
    remedy="Wait, or use a smaller image.",
)
INVALID = groups.PODS.declare(
    "Invalid",
    "The API server rejects the object as invalid. The job shows this as `Accepted=False`.",
    remedy="See [TemplateRefused](#templaterefused).",
)
FORBIDDEN = groups.PODS.declare(
    "Forbidden",
    "A quota, a LimitRange, a Pod Security level or an admission policy rejects the pod. The operator "
    "retries with a backoff of up to a minute. A job that has never trained instead gives its pods back to "
    "an exceeded quota, and [waits for its turn](../advanced/queues.md#jobs-under-a-resourcequota). If "
    "waiting cannot help, the job also reports [TemplateRefused](#templaterefused).",
    remedy="The message names the quota or policy. The aggregator is created first, so workers cannot take "
    "its share of a quota. Wait, raise the quota, or adjust the template; everything that the operator adds "
    "satisfies `restricted`.",
)
BAD_REQUEST = groups.PODS.declare(
    "BadRequest",
    "The API server cannot parse the object: a field in a template has the wrong type.",
    remedy="The message has the path.",
)
REQUEST_ENTITY_TOO_LARGE = groups.PODS.declare(
    "RequestEntityTooLarge",
    "The object is too large for the API server.",
    remedy="Move large `args` out of the manifest.",
)
BEYOND_QUOTA = groups.PODS.declare(
    "BeyondQuota",
    "The job was scaled beyond what its queue had admitted. It continues with its current workers.",
    remedy="Suspend and resume the job to queue it again with all workers.",
)
FLAVOR_UNKNOWN = groups.PODS.declare(
    "FlavorUnknown",
    "The operator cannot read the job's Workload or one of its ResourceFlavors. Running pods continue. No "
    "new pod is created, because it could land outside the job's quota.",
    remedy="The message has the API server's error. Restore the flavor, or the operator's role.",
)
NOTHING_TO_BEGIN_WITH = groups.PODS.declare(
    "NothingToBeginWith",
    "The PVC that `checkpoint.from` names does not exist, or is being deleted. Or the job has "
    "`checkpoint.resumeFrom`, but no PVC of an earlier job with its name exists. No pod is started.",
    remedy="Name the PVC that holds the checkpoints, or create it; the operator retries with a backoff of "
    "up to a minute. A job that was not accepted can be edited; otherwise delete and recreate it.",
)
EARLIER_JOB_TRAINS = groups.PODS.declare(
    "EarlierJobTrains",
    "The job that `checkpoint.from` or `checkpoint.resumeFrom` names has not ended. This job starts no pod, "
    "and waits for that job's final checkpoint.",
    remedy="Wait. To start from its latest weights right away, name its PVC in `checkpoint.from.claim` "
    "instead. With `iteration`, a job whose PVC is ReadWriteMany is not awaited; suspend any other before it "
    "deletes that checkpoint. With `resumeFrom`, delete the earlier job if it is suspended, as it could "
    "write again.",
)
NAME_TAKEN = groups.PODS.declare(
    "NameTaken",
    "An object with a name that the job needs already exists and has another owner.",
    remedy="Delete it, or rename the job.",
)
STILL_THERE = groups.PODS.declare(
    "StillThere",
    "An object of an earlier job of this name is being deleted, and the job starts when it is gone. This is "
    "reported only after 30 seconds.",
    remedy="If this persists, check the object's finalizers with `kubectl describe`.",
)
CLAIM_ENDING = groups.PODS.declare(
    "ClaimEnding",
    "The PVC of an earlier job of this name is being deleted with all its checkpoints, and the job starts "
    "when it is gone. This is reported only after 30 seconds.",
    remedy="`kubectl describe pvc NAME-checkpoint` shows the pods that use it.",
)
CHECKPOINT_VOLUME_STUCK = groups.PODS.declare(
    "CheckpointVolumeStuck",
    "A new aggregator cannot start, because its volume is still attached to its predecessor's lost node, "
    "which the message names. Kubernetes detaches it after six minutes.",
    remedy="Wait, or if that machine is off, release the volume with the `kubectl taint` command in the "
    "message. [Other storage](../advanced/node-maintenance.md#lost-nodes) has no such wait.",
)
