"""The committed dashboards are up to date, match Grafana's schema and query only existing metrics."""

import json
import re
import subprocess
import warnings
from itertools import combinations

import pytest
import yaml
from tools import tool

from backupsync.analysis.waiting.causes import CAUSES
from backupsync.analysis.waiting.time_shares import PARTS
from backupsync_client.plotting.colours import CAUSE_COLOURS, PART_COLOURS
from backupsync_dashboards.__main__ import HERE, files, main
from backupsync_dashboards.grafana_json import to_json
from backupsync_dashboards.promql_scanner import names_in
from backupsync_dashboards.registry import DASHBOARDS
from backupsync_dashboards.runner import substitute_variables

with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)
    from grafana_foundation_sdk.cog.encoder import JSONEncoder
    from grafana_foundation_sdk.models.dashboard import Dashboard

COMMITTED = {name: json.loads((HERE / f"{name}.json").read_text()) for name in DASHBOARDS}
PANELS = [
    pytest.param(dashboard, panel, id=f"{name}: {panel.title}")
    for name, dashboard in DASHBOARDS.items()
    for panel in dashboard.panels
]
RULES = HERE.parent / "alerts" / "backupsync.yaml"
ALERTS = [rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]]
EXPRESSIONS = (
    [
        pytest.param(query.expr, id=f"{p.values[1].title}: {query.expr}")
        for p in PANELS
        for query in p.values[1].queries
    ]
    + [pytest.param(a.expr, id=a.name) for dashboard in DASHBOARDS.values() for a in dashboard.annotations]
    + [pytest.param(rule["expr"], id=rule["alert"]) for rule in ALERTS]
)


def rows_and_panels(name):
    return [panel for outer in COMMITTED[name]["panels"] for panel in (outer, *outer.get("panels", ()))]


def drawn(name):
    return [panel for panel in rows_and_panels(name) if panel["type"] != "row"]


def visible(name):
    return [panel for panel in COMMITTED[name]["panels"] if panel["type"] != "row"]


def titled(name, title):
    (panel,) = [panel for panel in drawn(name) if panel["title"] == title]
    return panel


def listed_metrics(variable):
    return set(re.findall(r"backupsync_\w+", variable.query))


def overridden(panel, field):
    """Return the properties that the panel's overrides give to a series or a column."""
    properties = {}
    for override in panel["fieldConfig"]["overrides"]:
        matcher = override["matcher"]
        is_pattern = matcher["id"] == "byRegexp"
        pattern = matcher["options"].strip("/") if is_pattern else re.escape(matcher["options"])
        if re.fullmatch(pattern, field):
            properties |= {one["id"]: one["value"] for one in override["properties"]}
    return properties


def test_the_first_screen_of_a_job_has_one_graph_for_each_question():
    graphs = [panel["title"] for panel in visible("job") if panel["type"] != "stat"]
    assert graphs == [
        "Iteration time",
        "Slowdown of each slow worker",
        "What the operator did",
        "Training loss",
    ]


@pytest.mark.parametrize("name", DASHBOARDS)
def test_the_first_row_fits_a_screen_and_the_others_are_collapsed(name):
    first, *others = [panel for panel in COMMITTED[name]["panels"] if panel["type"] == "row"]
    assert not first["collapsed"]
    assert all(row["collapsed"] and row["panels"] for row in others)
    bottom = max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in visible(name))
    assert bottom <= 20, "a line of the grid takes 38 pixels"


@pytest.mark.parametrize("name", DASHBOARDS)
def test_the_committed_file_is_what_the_code_writes(name):
    assert (HERE / f"{name}.json").read_text() == files()[f"{name}.json"], "make docs"


def test_main_writes_the_files(tmp_path):
    main(tmp_path / "new", say=lambda _: None)
    assert {path.name: path.read_text() for path in (tmp_path / "new").iterdir()} == files()


def test_every_committed_file_is_generated():
    assert {path.name for path in HERE.iterdir()} == files().keys()


@pytest.mark.parametrize("name", DASHBOARDS)
def test_grafanas_own_types_read_the_file_and_lose_nothing(name):
    read = Dashboard.from_json(COMMITTED[name])
    assert json.loads(json.dumps(read, cls=JSONEncoder)) == COMMITTED[name]


@pytest.mark.parametrize("name", DASHBOARDS)
def test_it_is_of_the_classic_schema_and_has_what_an_import_needs(name):
    it = COMMITTED[name]
    assert (it["schemaVersion"], it["uid"], it["editable"]) == (42, f"backupsync-{name}", True)
    assert "id" not in it, "an id from another Grafana would overwrite the dashboard that has it here"
    assert it["templating"]["list"][0]["type"] == "datasource"
    ids = [panel["id"] for panel in rows_and_panels(name)]
    assert len(set(ids)) == len(ids)
    for panel in drawn(name):
        for source in (panel["datasource"], *(target["datasource"] for target in panel["targets"])):
            assert source == {"type": "prometheus", "uid": "${datasource}"}, panel["title"]


@pytest.mark.parametrize("name", DASHBOARDS)
def test_panels_fit_the_grid_and_do_not_overlap(name):
    places = [(p["title"], p["gridPos"]) for p in rows_and_panels(name)]
    for title, at in places:
        assert at["x"] >= 0 and at["x"] + at["w"] <= 24 and at["h"] > 0, title
    for (one, a), (other, b) in combinations(places, 2):
        beside = a["x"] + a["w"] <= b["x"] or b["x"] + b["w"] <= a["x"]
        above = a["y"] + a["h"] <= b["y"] or b["y"] + b["h"] <= a["y"]
        assert beside or above, f"{one} overlaps {other}"


@pytest.mark.parametrize("name", DASHBOARDS)
def test_every_line_of_panels_but_the_last_is_full(name):
    """A panel that leaves half a row empty looks like one that is missing."""
    widths = {}
    for panel in drawn(name):
        at = panel["gridPos"]
        widths[at["y"]] = widths.get(at["y"], 0) + at["w"]
    assert set(widths.values()) == {24}, widths


@pytest.mark.parametrize(("dashboard", "panel"), PANELS)
def test_every_panel_says_what_it_shows_and_in_which_unit(dashboard, panel):
    assert panel.title
    assert panel.unit
    assert panel.description.endswith(".")
    assert len(panel.description) > 20
    assert panel.queries
    if len(panel.queries) > 1 and panel.kind != "table":
        assert all(query.legend for query in panel.queries)


@pytest.mark.parametrize("name", DASHBOARDS)
def test_titles_are_unique_and_the_json_has_unit_and_description(name):
    titles = [panel["title"] for panel in drawn(name)]
    assert len(set(titles)) == len(titles) == len(DASHBOARDS[name].panels)
    for panel, written in zip(drawn(name), DASHBOARDS[name].panels, strict=True):
        assert panel["fieldConfig"]["defaults"]["unit"] == written.unit
        assert panel["description"] == written.description
        assert [target["expr"] for target in panel["targets"]] == [query.expr for query in written.queries]


@pytest.mark.parametrize("expression", EXPRESSIONS)
def test_every_name_in_a_query_is_documented(known, expression):
    parsed = names_in(expression)
    for metric, labels in parsed.uses:
        assert metric in known, f"docs/reference/metrics.md has no {metric}"
        assert labels <= known[metric], f"{metric} has no label {labels - known[metric]}"
    if parsed.uses:
        tolerated = frozenset.union(*(known[metric] for metric, _ in parsed.uses))
        assert parsed.grouped <= tolerated, parsed.grouped - tolerated


@pytest.mark.parametrize(("dashboard", "panel"), PANELS)
def test_a_legend_uses_only_labels_that_the_query_keeps(dashboard, panel):
    for query in panel.queries:
        wanted = set(re.findall(r"{{(\w+)}}", query.legend))
        assert wanted <= names_in(query.expr).grouped, query.expr


@pytest.mark.parametrize(("dashboard", "panel"), PANELS)
def test_a_query_asks_only_for_the_chosen_jobs(dashboard, panel):
    """Else a panel would show another team's series under this job's name."""
    for query in panel.queries:
        for metric, labels in names_in(query.expr).uses:
            if metric.startswith(("backupsync_operator_", "backupsync_metrics_query_duration")):
                continue  # the operator's own metrics belong to no job
            assert "namespace" in labels, query.expr
            if dashboard.uid == "backupsync-job":
                assert "job_name" in labels, query.expr


@pytest.mark.parametrize("name", DASHBOARDS)
def test_variables_list_what_exists(name, known):
    for variable in DASHBOARDS[name].variables:
        labels = set(re.findall(r"(\w+)[=)]", variable.query)) - {"__name__"}
        assert labels and listed_metrics(variable)
        for metric in listed_metrics(variable):
            assert labels <= known[metric]


def test_the_job_dashboard_lists_local_runs_and_every_row_of_all_jobs():
    (of_rows,) = names_in(titled("platform", "All jobs")["targets"][0]["expr"]).uses
    for variable in DASHBOARDS["job"].variables:
        assert listed_metrics(variable) == {"backupsync_iteration", of_rows.metric}


def test_every_query_is_promql(tmp_path):
    promtool = tool("promtool")
    rules = [
        {"record": f"panel:{number}", "expr": substitute_variables(query.values[0])}
        for number, query in enumerate(EXPRESSIONS)
    ]
    file = tmp_path / "rules.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    done = subprocess.run(
        [str(promtool), "check", "rules", str(file)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"{len(rules)} rules found" in done.stdout


def test_the_json_does_not_depend_on_when_it_is_written():
    (name, dashboard), *_ = DASHBOARDS.items()
    assert to_json(dashboard) == to_json(dashboard) == files()[f"{name}.json"]


@pytest.mark.parametrize("name", DASHBOARDS)
def test_no_panel_is_left_to_grafanas_thresholds_which_are_red_from_80_on(name):
    coloured = [panel for panel in drawn(name) if panel["type"] in ("stat", "gauge", "bargauge", "table")]
    assert coloured
    for panel in coloured:
        steps = panel["fieldConfig"]["defaults"]["thresholds"]["steps"]
        assert len(steps) > 1 or steps[0]["color"] != "red", panel["title"]


@pytest.mark.parametrize("name", DASHBOARDS)
def test_each_part_of_the_time_has_its_fixed_colour(name):
    panel = titled(name, "Shares of the time so far")
    colours = {t["legendFormat"]: overridden(panel, t["legendFormat"])["color"] for t in panel["targets"]}
    assert colours == {PARTS[part]: {"mode": "fixed", "fixedColor": PART_COLOURS[part]} for part in PARTS}


def test_each_cause_has_its_fixed_colour():
    panel = titled("job", "Causes of the waiting")
    colours = {t["legendFormat"]: overridden(panel, t["legendFormat"])["color"] for t in panel["targets"]}
    assert colours == {
        cause.title: {"mode": "fixed", "fixedColor": CAUSE_COLOURS[name]} for name, cause in CAUSES.items()
    }


def test_a_slow_worker_has_the_colour_of_its_cause():
    panel = titled("job", "Slowdown of each slow worker")
    for cause, colour in CAUSE_COLOURS.items():
        legend = panel["targets"][0]["legendFormat"].replace("{{cause}}", cause)
        assert overridden(panel, legend)["color"]["fixedColor"] == colour


@pytest.mark.parametrize("name", DASHBOARDS)
def test_a_timeline_takes_its_colours_from_its_states(name):
    timelines = [panel for panel in drawn(name) if panel["type"] == "state-timeline"]
    assert timelines
    for panel in timelines:
        defaults = panel["fieldConfig"]["defaults"]
        assert defaults["color"]["mode"] == "fixed", panel["title"]
        assert defaults["mappings"], panel["title"]


@pytest.mark.parametrize(("name", "other"), [("job", "platform"), ("platform", "job")])
def test_the_link_to_the_other_dashboard_passes_on_only_the_data_source_and_the_time(name, other):
    (link,) = COMMITTED[name]["links"]
    assert link["url"] == f"/d/{COMMITTED[other]['uid']}?${{datasource:queryparam}}"
    assert link["keepTime"]
    assert not link["includeVars"], 'no job is in the namespace "All"'


@pytest.mark.parametrize("title", ["All jobs", "All slow workers"])
def test_a_row_opens_its_job_even_if_the_names_look_like_numbers(title):
    table = titled("platform", title)
    (link,) = overridden(table, "Job")["links"]
    path, query = link["url"].split("?")
    assert path == f"/d/{COMMITTED['job']['uid']}"
    headings = table["transformations"][-1]["options"]["renameByName"]
    for variable in DASHBOARDS["job"].variables:
        assert f"var-{variable.name}=${{__data.fields.{variable.name}:percentencode}}" in query.split("&")
        assert overridden(table, headings[variable.name])["unit"] == "string"


@pytest.mark.parametrize("name", DASHBOARDS)
def test_a_worker_is_called_a_worker(name):
    """Only a process of a DDP script is called a rank, as its number can differ from its worker's."""
    causes = {cause.title for cause in CAUSES.values()}  # in the words of `backupsync explain`
    for panel in DASHBOARDS[name].panels:
        legends = {query.legend for query in panel.queries} - causes
        headings = [heading for _, heading, _ in panel.columns]
        for text in (panel.title, panel.description, *legends, *headings):
            assert not re.search(r"(?<!{{)(?<!torch )\branks?\b|\bstragglers\b", text, re.IGNORECASE), text
