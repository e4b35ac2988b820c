"""Every query that the operator asks Prometheus, all of them in this one file; promtool checks them.

A job is asked about by one instant query. It is a range selector, so that the answer holds the scrapes
themselves with their own timestamps: an instant vector would have the time of the question on all of them,
and would be empty after a single scrape that failed.
"""

import json
from typing import Final, NamedTuple

from backupsync.kube.names import pod_name
from backupsync.lifecycle.types import ReplicaId
from backupsync.stragglers.samples import HEARTBEAT, METRICS

ASKED: Final = (HEARTBEAT, *METRICS)
"""Names of all metrics that are asked for."""
LOOK_BACK: Final = 2
"""Scrapes are asked for that are up to this many times too old: so that they can be said to be so."""


class Question(NamedTuple):
    """Which aggregator is asked about: by its target's labels alone, which discovery sets."""

    namespace: str
    job: str
    uid: str
    """uid of the job: one of the same name that was deleted is not meant."""
    epoch: int
    stale_after: float
    """Seconds after which a scrape is too old to judge by."""

    @property
    def pod(self) -> str:
        """Name of the aggregator's pod."""
        return pod_name(self.job, ReplicaId("aggregator", 0, self.epoch))

    @property
    def target(self) -> dict[str, str]:
        """Labels of its target."""
        return {"namespace": self.namespace, "pod": self.pod, "job_uid": self.uid}


def windows(question: Question) -> str:
    """Ask for all scrapes of the aggregator of late: the newest windows of the job and of each worker."""
    target = ",".join(f"{name}={json.dumps(value)}" for name, value in question.target.items())
    # Of quantiles the medians alone, and all that is no quantile.
    return f'{{__name__=~"{"|".join(ASKED)}",quantile=~"0.5|",{target}}}[{look_back(question)}s]'


def look_back(question: Question) -> int:
    """Return how far back scrapes are asked for, in whole seconds."""
    return max(1, round(LOOK_BACK * question.stale_after))
