"""The other tests' scripts train the same model with renamed variables and with helpers in another module.

Each row runs one of those tests, with all its assertions, on the rewritten script. Only the rows in `GUESSED`
may fail them, and their job must report its guess.
"""

import inspect
import itertools
from contextlib import suppress
from importlib import import_module

import pytest

from backupsync import reasons

from .respelling import HELPERS, move_helpers, rename_variables
from .small_scripts import Scripts

pytestmark = pytest.mark.frameworks

pytest.importorskip("accelerate")

MODULES = (
    *("accelerate", "barriers", "broadcast", "files", "generators", "loaders", "passes", "plain_loops"),
    *("plain_python", "ranks", "script_state", "skipping", "unused_gradients"),
)
GUESSED = {
    "test_a_script_that_seeds_by_rank_trains_what_it_trains_alone-2": reasons.RANK_ONE_ON_WORKERS,
    "test_equivalent_ways_to_count_and_to_average_agree-0": reasons.SUM_COVERS_ALL_PROCESSES,
    "test_a_divided_sum_has_its_value_under_plain_python_or_is_named-0": reasons.SUM_COVERS_ALL_PROCESSES,
    "test_a_worker_keeps_its_own_values_even_if_they_have_not_changed-0": reasons.ATTRIBUTE_IS_AMBIGUOUS,
}
CHECK_NAMES_OR_LINES = {
    "test_optional_ddp_stays_off_with_a_warning_and_only_the_chief_has_rank_zero",
    "test_a_guessed_rank_is_reported",
    "test_guesses_about_attributes_are_reported",
    "test_variables_that_differ_and_sums_that_do_not_arrive_are_named",
}


class Respelled(Scripts):
    def _write(self, lines):
        super()._write(lines)
        script, helpers = move_helpers(rename_variables(self._path.read_text()))
        self._path.write_text(script)
        self._path.with_name(f"{HELPERS}.py").write_text(helpers)


def cases_of(mark):
    names, cases = mark.args
    names = [names] if isinstance(names, str) else names
    for case in cases:
        is_param = isinstance(case, type(pytest.param()))
        yield dict(zip(names, case.values if is_param else case if names[1:] else [case], strict=True))


def rows():
    modules = (import_module(f".test_{name}", __package__) for name in MODULES)
    for name, test in (item for module in modules for item in vars(module).items()):
        if (
            name.startswith("test_")
            and name not in CHECK_NAMES_OR_LINES
            and "train(" in inspect.getsource(test)
        ):
            marks = [mark for mark in getattr(test, "pytestmark", ()) if mark.name == "parametrize"]
            for number, parts in enumerate(itertools.product(*map(cases_of, marks))):
                row, arguments = f"{name}-{number}", {key: part[key] for part in parts for key in part}
                if inspect.signature(test).parameters.keys() == {"scripts", *arguments}:
                    yield pytest.param(test, arguments, GUESSED.get(row), id=row)


@pytest.mark.integration
@pytest.mark.parametrize(("test", "arguments", "guess"), list(rows()))
def test_a_rewritten_script_gives_the_same_result_or_a_warning(scripts, test, arguments, guess):
    with suppress(*[AssertionError] if guess else []):
        test(scripts=Respelled(scripts.job), **arguments)
    assert guess is None or guess in scripts.warnings


def test_the_rewriting_renames_and_moves():
    script, helpers = move_helpers(rename_variables("rank = 1\ndef share(rows): return rows[rank:]"))
    assert helpers == "def v2(v1):\n    return v1[script.v0:]"
    assert "def " not in script
    assert GUESSED.keys() <= {row.id for row in rows()}
