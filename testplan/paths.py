"""Which test files a changed file affects."""

import re
from collections.abc import Iterable
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath
from typing import Final

ROOT: Final = Path(__file__).parents[1]
_AGGREGATOR: Final = "aggregator_image/backupsync_aggregator"
_CLIENT: Final = "client/backupsync_client"
_OPERATOR: Final = "operator/backupsync_operator"
_WORKER: Final = "worker_image/backupsync_worker"
_DDP_TESTS: Final = "tests/*ddp* e2e/test_ddp* e2e/test_observed_jobs.py"
_SHARD_TESTS: Final = (
    "tests/aggregator/shard/ tests/*/test_shard* e2e/test_shard* e2e/test_outages.py e2e/test_finetune.py"
)
_STRAGGLER_TESTS: Final = (
    "tests/*straggler* tests/backupsync/analysis/waiting/ tests/client/simulate/ "
    "e2e/test_straggler* e2e/test_break_even.py e2e/test_slow_* e2e/test_suspected_nodes.py"
)
TESTS_BY_PATH: Final = {
    "README.md": "tests/docs/",
    "constraints.txt": "tests/versions/ tests/parity/ e2e/test_containers.py",
    "pyproject.toml": "tests/versions/ tests/release/ tests/layout/",
    "aggregator_image/": "tests/aggregator/ tests/acceptance/ e2e/test_aggregator_pod.py",
    f"{_AGGREGATOR}/checkpoints/": (
        "tests/aggregator/test_* tests/aggregator/tensors/ tests/stores/ tests/*checkpoint* tests/*resum* "
        "tests/*warm_start* e2e/test_resume.py e2e/test_warm_start.py"
    ),
    f"{_AGGREGATOR}/ddp/": _DDP_TESTS,
    f"{_AGGREGATOR}/round/features/streams/": (
        "tests/aggregator/round/ tests/acceptance/test_data_shards.py tests/acceptance/test_*stream*"
    ),
    f"{_AGGREGATOR}/shard/": _SHARD_TESTS,
    "backupsync/": "tests/backupsync/ tests/acceptance/ tests/client/",
    "backupsync/ddp/": _DDP_TESTS,
    "backupsync/planner/kube/": (
        "tests/backupsync/planner/kube/ tests/operator/ tests/client/cluster/ e2e/test_cli.py"
    ),
    "backupsync/planner/lifecycle/": (
        "tests/backupsync/planner/lifecycle/ tests/operator/ tests/client/local/test_local_* "
        "tests/*_faults.py e2e/test_job_lifecycle.py e2e/test_node_failures.py e2e/test_worker_pods.py "
        "e2e/test_ddp_* e2e/test_termination_notices.py e2e/test_redistribution.py e2e/test_outages.py "
        "e2e/test_upgrade.py"
    ),
    "backupsync/spec/": (
        "tests/backupsync/spec/ tests/client/cli/ tests/*bad_input* e2e/test_invalid_* e2e/test_crd.py"
    ),
    "backupsync/planner/stragglers/": _STRAGGLER_TESTS,
    "backupsync/analysis/waiting/": _STRAGGLER_TESTS,
    "backupsync/protocol/wire/": (
        "tests/backupsync/protocol/wire/ tests/aggregator/ tests/worker/test_* e2e/test_upgrade.py"
    ),
    "bench/": "tests/bench/",
    "charts/": ("tests/chart/ tests/alerts/ e2e/test_chart.py e2e/test_crd.py e2e/test_release.py"),
    "client/": "tests/client/ tests/acceptance/test_answers.py",
    f"{_CLIENT}/cli/": "tests/client/cli/ tests/client/local/test_local_* e2e/test_cli.py e2e/test_submit_*",
    f"{_CLIENT}/cluster/": "tests/client/cluster/ e2e/test_cli.py e2e/test_project.py e2e/test_submit_*",
    f"{_CLIENT}/simulate/": "tests/client/simulate/ tests/client/cli/plan/",
    "dashboards/": "tests/dashboards/ e2e/test_dashboards.py",
    "docs/": "tests/docs/ tests/*in_the_docs* tests/*recipe* tests/*tutorial* e2e/test_tutorial.py",
    "e2e/cluster/": "tests/e2e_cluster/ e2e/test_node_failures.py",
    "e2e/images/": "tests/e2e_images/ e2e/test_containers.py e2e/test_own_image.py",
    "image_scripts/": "tests/e2e_images/ tests/worker/test_bootstrap.py e2e/test_own_image.py",
    "examples/": "tests/*example* e2e/test_quickstart.py e2e/test_tutorial.py e2e/test_finetune.py",
    "operator/": (
        "tests/operator/ e2e/test_job_lifecycle.py e2e/test_operator_* e2e/test_api_server_* "
        "e2e/test_platform_* e2e/test_worker_pods.py e2e/test_upgrade.py"
    ),
    f"{_OPERATOR}/controller/": (
        "tests/operator/ e2e/test_job_lifecycle.py e2e/test_missing_objects.py e2e/test_checkpoint_pvc.py "
        "e2e/test_resource_quotas.py e2e/test_resume.py e2e/test_backup_restore.py e2e/test_project.py "
        "e2e/test_suspected_nodes.py e2e/test_operator_* e2e/test_invalid_*"
    ),
    f"{_OPERATOR}/kueue/": "tests/operator/kueue/ e2e/test_kueue.py",
    f"{_OPERATOR}/prometheus/": "tests/operator/prometheus/ e2e/test_prometheus.py e2e/test_straggler*",
    f"{_OPERATOR}/render/": (
        "tests/operator/render/ e2e/test_pod_templates.py e2e/test_containers.py e2e/test_own_image.py "
        "e2e/test_shared_data.py e2e/test_short_forms.py e2e/test_project.py e2e/test_shard* "
        "e2e/test_program_optimizer.py"
    ),
    "reference_pages/": "tests/docs/ tests/*/test_reference_pages.py tests/client/cli/test_docstring_*",
    "release/": "tests/release/ e2e/test_release.py",
    "testplan/": "tests/testplan/",
    "website/": "tests/docs/test_site.py",
    "worker_image/": (
        "tests/worker/test_* tests/worker/checks/ tests/worker/data/ tests/worker/tensors/ tests/acceptance/ "
        "tests/parity/ tests/gpu/"
    ),
    "worker_image/backupsync_startup/": "tests/worker/test_startup.py tests/*/test_observ*",
    f"{_WORKER}/data/": (
        "tests/worker/data/ tests/worker/checks/test_data* tests/acceptance/test_*data* "
        "tests/acceptance/test_*stream* tests/acceptance/test_*batch* tests/parity/test_combinations.py "
        "tests/parity/test_data_libraries.py"
    ),
    f"{_WORKER}/ddp/": _DDP_TESTS,
}
"""The tests of each folder or file, as patterns for the beginning of their paths. The innermost applies."""


def is_test_file(path: str) -> bool:
    """Whether pytest collects tests from a file."""
    return path.startswith(("tests/", "e2e/")) and fnmatch(PurePosixPath(path).name, "test_*.py")


def all_test_files(root: Path = ROOT) -> list[str]:
    """Return the test files of the repository, relative to it."""
    found = [*root.glob("tests/**/test_*.py"), *root.glob("e2e/test_*.py")]
    return sorted(str(file.relative_to(root)) for file in found)


def folder_of(path: str) -> str:
    """Return the innermost folder of the table that contains a file, or else the file's own folder."""
    rows = [folder for folder in TESTS_BY_PATH if path.startswith(folder)]
    return max(rows, key=len, default=f"{PurePosixPath(path).parent}/")


def affected_files(path: str, test_files: Iterable[str], root: Path = ROOT) -> set[str]:
    """Return those of the test files that a change to `path`, which is no test file, is likely to break.

    A `conftest.py` affects its folder, and any other helper of the tests affects the files that name it.
    """
    folder = folder_of(path)
    if folder in TESTS_BY_PATH:
        patterns = TESTS_BY_PATH[folder].split()
        return {file for file in test_files if any(fnmatch(file, f"{pattern}*") for pattern in patterns)}
    if path.endswith("/conftest.py"):
        return {file for file in test_files if file.startswith(folder)}
    if path.startswith(("tests/", "e2e/")) and path.endswith(".py"):
        name = re.compile(rf"\b{re.escape(PurePosixPath(path).stem)}\b")
        top_folder = PurePosixPath(path).parts[0]
        neighbours = [file for file in test_files if file.startswith(top_folder)]
        return {file for file in neighbours if name.search((root / file).read_text(encoding="utf-8"))}
    return set()
