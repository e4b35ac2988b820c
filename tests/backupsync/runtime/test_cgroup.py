"""The limits and counters of both versions of cgroups."""

import pytest

from backupsync.runtime import cgroup


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("usage_usec 5\nthrottled_usec 2500000\n", 2.5),
        ("nr_periods 1\nthrottled_time 1500000000\n", 1.5),
        ("usage_usec 5\n", 0.0),
        ("garbage\n", 0.0),
    ],
)
def test_throttling_is_read_from_both_cgroup_versions(tmp_path, monkeypatch, text, seconds):
    stat = tmp_path / "cpu.stat"
    stat.write_text(text)
    monkeypatch.setattr(cgroup, "_cpu_stat", lambda: stat)
    assert cgroup.throttled_seconds() == seconds


@pytest.mark.parametrize(
    ("files", "cpus"),
    [
        ({"cpu.max": "50000 100000\n"}, 0.5),
        ({"cpu.max": "max 100000\n"}, float("inf")),
        ({"cpu.cfs_quota_us": "200000\n", "cpu.cfs_period_us": "100000\n"}, 2.0),
        ({"cpu.cfs_quota_us": "-1\n", "cpu.cfs_period_us": "100000\n"}, float("inf")),
        ({}, float("inf")),
    ],
)
def test_the_cpu_limit_is_read_from_both_cgroup_versions(tmp_path, monkeypatch, files, cpus):
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(cgroup, "_cpu_stat", lambda: tmp_path / "cpu.stat")
    assert cgroup.cpu_limit() == cpus


@pytest.mark.parametrize(
    ("name", "text", "limit"),
    [
        ("memory.max", "1048576\n", 1 << 20),
        ("memory.max", "max\n", None),
        ("memory.limit_in_bytes", "1048576\n", 1 << 20),
        ("memory.limit_in_bytes", "9223372036854771712\n", None),
        ("other", "", None),
    ],
)
def test_the_memory_limit_is_read_from_either_version_of_cgroups(name, text, limit, tmp_path, monkeypatch):
    (tmp_path / name).write_text(text)
    monkeypatch.setattr(cgroup, "_find", lambda _, wanted: tmp_path / name if wanted == name else None)
    assert cgroup.memory_limit_bytes() == limit


@pytest.mark.parametrize("counters", ["anon 300\nfile 600\nshmem 100\n", "cache 600\nrss 300\nshmem 100\n"])
def test_the_page_cache_counts_as_free_memory_in_either_version_of_cgroups(counters, tmp_path, monkeypatch):
    (tmp_path / "memory.max").write_text("1000\n")
    (tmp_path / "memory.stat").write_text(counters)
    monkeypatch.setattr(cgroup, "_find", lambda _, name: tmp_path / name)
    assert cgroup.free_memory_bytes() == 600


@pytest.mark.parametrize(
    ("membership", "file", "text"),
    [
        ("0::/job", "job/memory.events", "low 0\noom 1\noom_kill 3\n"),
        ("4:memory:/job\n0::/", "memory/job/memory.oom_control", "under_oom 0\noom_kill 3\n"),
    ],
)
def test_the_oom_kill_count_is_read_from_either_cgroup_version(tmp_path, monkeypatch, membership, file, text):
    monkeypatch.setattr(cgroup, "_ROOT", tmp_path / "cgroup")
    monkeypatch.setattr(cgroup, "_MEMBERSHIP", tmp_path / "self")
    (tmp_path / "self").write_text(membership)
    assert cgroup.oom_kills() is None
    path = tmp_path / "cgroup" / file
    path.parent.mkdir(parents=True)
    path.write_text(text)
    assert cgroup.oom_kills() == 3
