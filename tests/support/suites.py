"""A pytest plugin that puts every test into exactly one suite, and selects a suite and a shard."""

import zlib
from pathlib import Path

TESTS = Path(__file__).parents[1]
TARGETS = {
    "fast": "test",
    "integration": "test-integration",
    "slow": "test-slow",
    "gpu": "test-gpu",
    "chart": "chart-test",
}
"""The make target of each suite."""
FOLDERS = {
    "gpu": "gpu",
    **dict.fromkeys(("alerts", "chart", "dashboards", "e2e_images", "release"), "chart"),
    **dict.fromkeys(("bench", "parity", "stores", "worker/integrations"), "integration"),
}
"""The folders that need other programs or large imports. The fast suite does not even collect them."""
JOB_FIXTURES = {"jobs", "module_jobs"}
SLOW_MARKERS = {"slow", "parity"}
SHARDS = 32
INTEGRATION_SHARDS = 8
"""With these shares, `.ci/run` ends well within its 90 minutes also on a slow machine with two cores."""


def listed_folder(path):
    """The entry of FOLDERS that contains a test file, or None."""
    relative = path.relative_to(TESTS).as_posix()
    return next((folder for folder in FOLDERS if relative.startswith(f"{folder}/")), None)


def suite_of(folder, markers, fixtures):
    suite = "chart" if "chart" in markers else FOLDERS.get(folder)
    if suite in ("gpu", "chart"):
        return suite
    if markers & SLOW_MARKERS:
        return "slow"
    starts_processes = "integration" in markers or fixtures & JOB_FIXTURES
    return suite or ("integration" if starts_processes and "smoke" not in markers else "fast")


def shard_of(seed):
    """A small number names a shard, and any other text, such as a commit hash, selects one."""
    return (int(seed) if seed.isdecimal() else zlib.crc32(seed.encode())) % SHARDS


def outside_shard(items, seed, shards):
    return set(items) - set(items[shard_of(seed) % shards :: shards])


def pytest_addoption(parser):
    parser.addoption("--suite", choices=list(TARGETS), help="run only this suite")
    parser.addoption(
        "--shard", metavar="COMMIT", help="run a share of the integration, slow and parity tests"
    )


def pytest_report_header(config):
    seed = config.getoption("--shard")
    shares = f"1 in {INTEGRATION_SHARDS} of the integration tests, 1 in {SHARDS} of the slow and parity tests"
    return [f"SHARD={shard_of(seed)}: {shares}"] if seed else []


def pytest_ignore_collect(collection_path, config):
    is_listed = any(collection_path == TESTS / folder for folder in FOLDERS)
    return True if is_listed and config.getoption("--suite") == "fast" else None


def pytest_collection_modifyitems(config, items):
    suite, seed = config.getoption("--suite"), config.getoption("--shard")
    markers = {item: {marker.name for marker in item.iter_markers()} for item in items}
    suites = {i: suite_of(listed_folder(i.path), markers[i], set(i.fixturenames)) for i in items}
    if suite:
        items[:] = [item for item in items if suites[item] == suite]
    if seed:
        slow = [item for item in items if markers[item] & SLOW_MARKERS]
        integration = [item for item in items if suites[item] == "integration"]
        others = outside_shard(slow, seed, SHARDS) | outside_shard(integration, seed, INTEGRATION_SHARDS)
        items[:] = [item for item in items if item not in others]
    config.hook.pytest_deselected(items=list(markers.keys() - set(items)))
