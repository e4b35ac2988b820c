"""Whoever looks for a class finds one. Only words that people outside read may stand for two things."""

import ast
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCES = ("backupsync", "client", "operator", "aggregator_image", "worker_image", "dashboards")
TOLD = {
    "client/backupsync_client/cluster/errors.py",
    "client/backupsync_client/cluster/types.py",
    "backupsync/errors.py",
    "client/backupsync_client/local/events.py",
    "backupsync/remarks/types.py",
    "backupsync/stragglers/types.py",
    "backupsync/trace/lines.py",
    "backupsync/wire/messages.py",
    "worker_image/backupsync_worker/session.py",
}
"""Vocabularies: of the client, the wire, the trace, the report, and of programs."""


def test_a_class_name_stands_for_one_thing():
    places = defaultdict(set)
    for path in (path for source in SOURCES for path in (ROOT / source).rglob("*.py")):
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.ClassDef):
                places[node.name].add(path.relative_to(ROOT).as_posix())
    assert len(places) > 500
    assert not {name: where for name, where in places.items() if len(where) > 1 and not where <= TOLD}
