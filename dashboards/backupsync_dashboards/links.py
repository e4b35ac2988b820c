"""The links between the two dashboards."""

from typing import Final

from backupsync_dashboards.model import Link

JOB_UID: Final = "backupsync-job"
PLATFORM_UID: Final = "backupsync-platform"

# Only the data source is passed on. The platform's namespace may be "All" or a list, which fits no job.
TO_JOB: Final = Link(title="One job", url=f"/d/{JOB_UID}?${{datasource:queryparam}}")
TO_PLATFORM: Final = Link(title="All jobs", url=f"/d/{PLATFORM_UID}?${{datasource:queryparam}}")
TO_JOB_OF_ROW: Final = Link(
    title="Open this job",
    url=TO_JOB.url
    + "&var-namespace=${__data.fields.namespace:percentencode}"
    + "&var-job_name=${__data.fields.job_name:percentencode}"
    + "&${__url_time_range}",
)
"""For a table with the labels `namespace` and `job_name`."""
