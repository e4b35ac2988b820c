"""The base class of the manifest's models, and validation that reports all problems at once.

Validation is as strict as the API server's: `workers: "4"` and `suspend: 1` are rejected.
"""

import difflib
import json
import math
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Annotated, Any, ClassVar, Final, NamedTuple, TypeVar

from pydantic import BaseModel, ConfigDict, TypeAdapter, ValidationError, WithJsonSchema, model_validator
from pydantic.alias_generators import to_camel
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from backupsync.errors import BackupSyncError
from backupsync.runtime.bounded_reading import read_bounded
from backupsync.runtime.formatting import describe_character, shorten
from backupsync.spec.yaml_limits import DATA_REMEDY, MAX_BYTES, MAX_LEVELS, TOO_DEEP, YamlProblem
from backupsync.spec.yaml_loader import decode_yaml, load_yaml

Location = tuple[int | str, ...]
M = TypeVar("M", bound=BaseModel)
_PLAIN_TYPE_NAMES: Final = {
    "a valid array": "a list",
    "a valid boolean": "true or false",
    "a valid integer": "a whole number",
    "a valid number": "a number",
    "a valid string": "a string",
}
LISTED_PROBLEMS: Final = 10
"""How many of a document's problems a message lists, so that it fits on a screen."""
_SHOWN_LENGTH: Final = 60
"""How many characters of a value a message repeats, so that it fits on a line."""


class SpecModel(BaseModel):
    """A frozen section of the manifest: camelCase in YAML, snake_case in Python, no unknown fields."""

    model_config = ConfigDict(
        alias_generator=to_camel,
        populate_by_name=True,
        extra="forbid",
        frozen=True,
        use_attribute_docstrings=True,
        allow_inf_nan=False,
    )
    unit_hints: ClassVar[Mapping[str, str]] = {}
    """The hint for a wrong name that implies another unit, such as `everyMinutes`."""

    @classmethod
    def optional_sections(cls, document: Any) -> tuple[str, ...]:  # noqa: ARG003
        """Return the names of required fields that `document` may nevertheless omit; by default, none."""
        return ()

    @model_validator(mode="before")
    @classmethod
    def _accept_integral_floats(cls, given: Any) -> Any:
        """Accept `1e3` as 1000 in integer fields, as the API server does."""
        if not isinstance(given, dict):
            return given
        integers = _integer_fields(cls)
        return {
            key: int(value) if key in integers and isinstance(value, float) and value.is_integer() else value
            for key, value in given.items()
        }


@cache
def _integer_fields(model: type[BaseModel]) -> set[str]:
    fields = model.model_fields
    names = {name for name in fields if int in _union_members(fields[name].annotation)}
    return names | {fields[name].alias or name for name in names}


def _union_members(annotation: Any) -> tuple[Any, ...]:
    """Return the annotation and, for a union or an annotated type, all that it is made of."""
    parts = getattr(annotation, "__args__", ())
    return (annotation, *(member for part in parts for member in _union_members(part)))


def number_or_auto(maximum: int) -> WithJsonSchema:
    """Return the schema of a field that is Auto, or a number from 1 to `maximum`."""
    return WithJsonSchema(
        {
            "oneOf": [{"type": "integer", "minimum": 1, "maximum": maximum}, {"const": "Auto"}],
            "x-kubernetes-int-or-string": True,  # the only union that a CRD allows
        }
    )


class BrokenRules(ValueError):  # noqa: N818
    """The `errors` of a validator that checks several rules. Pydantic shows only the first."""

    def __init__(self, errors: list[str]) -> None:
        super().__init__(errors[0])
        self.errors = errors

    def __reduce__(self) -> tuple[Any, ...]:
        """Keep all errors when a ValidationError is sent to another process."""
        return type(self), (self.errors,)


def broken_rules(
    model: type[BaseModel], document: dict[str, Any], at: Location = ()
) -> Iterator[tuple[Location, str]]:
    """Yield (location, message) for each model validator that fails on an invalid document.

    Pydantic runs these only once every field is valid, so users would find errors one run at a time. Here the
    model is built without its invalid fields, and validators that read one of them are skipped.
    """
    values: dict[str, Any] = {}
    for name, field in model.model_fields.items():
        key = field.alias if field.alias in document else name
        if issubclass(model, SpecModel) and name in model.optional_sections(document):
            continue
        if key not in document:
            if not field.is_required():
                values[name] = field.get_default(call_default_factory=True)
            continue
        try:
            values[name] = _adapter(field).validate_json(json.dumps(document[key]), strict=True)
        except ValidationError:
            nested = field.annotation
            if isinstance(nested, type) and issubclass(nested, BaseModel) and isinstance(document[key], dict):
                yield from broken_rules(nested, document[key], (*at, key))
    yield from ((at, message) for message in _run_validators(model, values))


def _run_validators(model: type[BaseModel], values: dict[str, Any]) -> Iterator[str]:
    partial = model.model_construct(**values)
    for name in model.model_fields.keys() - values.keys():
        partial.__dict__.pop(name, None)  # or the validator would check the field's default
    for rule in model.__pydantic_decorators__.model_validators.values():
        if rule.info.mode != "after":
            continue
        try:
            rule.func(partial)
        except AttributeError:
            continue  # the validator reads an invalid field
        except BrokenRules as broken:
            yield from broken.errors
        except ValueError as error:
            yield str(error)


def _adapter(field: FieldInfo) -> TypeAdapter[Any]:
    kind: Any = field.annotation
    return TypeAdapter(Annotated[(kind, *field.metadata)] if field.metadata else kind)


class Problem(NamedTuple):
    """One validation error in a document."""

    field: str
    """Path of the field, such as `spec.aggregation.workers`."""
    value: str
    """The offending value, shortened; empty if the field is missing, or is a list or a mapping."""
    remedy: str
    """What is wrong with the value, and what would be valid."""

    def __str__(self) -> str:
        value = f" = {self.value}" if self.value else ""
        return f"{self.field}{value}: {self.remedy}"


class DocumentError(BackupSyncError):
    """An invalid document; `problems` lists every error."""

    def __init__(self, source: str, problems: list[Problem]) -> None:
        self.source = source
        self.problems = problems
        self.rest: BaseModel | None = None
        """The document without its invalid fields, if that is valid. Further checks can run on it."""
        listed = [str(problem) for problem in problems[:LISTED_PROBLEMS]]
        if len(problems) > LISTED_PROBLEMS:
            listed.append(f"and {len(problems) - LISTED_PROBLEMS:,} more")
        super().__init__(f"{source}: " + "; ".join(listed))


class _ErrorLocation(NamedTuple):
    """Where a validation error is: its path in the document, and the model and field that it belongs to."""

    path: Location
    owner: type[BaseModel]
    field: FieldInfo | None


def read_text(path: Path, error: type[DocumentError]) -> str:
    """Return the text of the file at `path`. Raises `error`."""
    try:
        return decode_yaml(read_bounded(path, MAX_BYTES, f"name a YAML file, and {DATA_REMEDY}"))
    except OSError as cause:
        raise error(str(path), [Problem("file", str(path), f"cannot be read: {cause}")]) from cause


def parse(text: str, source: str, model: type[M], error: type[DocumentError]) -> M:
    """Validate the YAML `text` against `model`. Raises `error`, naming `source` and all problems."""
    try:
        document = load_yaml(text, source)
    except YamlProblem as cause:
        raise error(source, [Problem("yaml", "", str(cause))]) from cause
    return check(document, source, model, error)


def check(document: Any, source: str, model: type[M], error: type[DocumentError]) -> M:
    """Validate plain data against `model`. Raises `error`, naming `source` and all problems."""
    if not isinstance(document, dict):
        required = [f.alias or n for n, f in model.model_fields.items() if f.is_required()]
        remedy = f"must be a mapping with {' and '.join(required or list(_names(model)))}"
        raise error(source, [Problem("document", _shorten(document), remedy)])
    problems = list(_non_json(document, ()))
    if problems:
        raise error(source, problems)
    try:
        return _validate(document, model)
    except ValidationError as cause:
        problems = [_problem(detail, model) for detail in cause.errors()]
        rule_problems = (Problem(_path(at), "", message) for at, message in broken_rules(model, document))
        problems += [rule for rule in rule_problems if rule not in problems]
        refusal = error(source, problems)
        places = {_walk(detail["loc"], model).path for detail in cause.errors()}
        refusal.rest = _without(document, places, model)
        raise refusal from cause


def _validate(document: dict[str, Any], model: type[M]) -> M:
    # Reject snake_case field names, as the API server would.
    return model.model_validate_json(json.dumps(document), strict=True, by_alias=True, by_name=False)


def _without(document: dict[str, Any], places: set[Location], model: type[M]) -> M | None:
    """Validate `document` without the fields at `places`; return the model, or None if still invalid."""
    rest = json.loads(json.dumps(document))
    last_first = sorted(places, key=lambda place: [f"{part!s:0>9}" for part in place], reverse=True)
    for place in last_first:  # so that list indices remain valid
        inside = rest
        try:
            for part in place[:-1]:
                inside = inside[part]
            del inside[place[-1]]
        except (LookupError, TypeError):
            continue  # the field is missing, or its parent was already removed
    try:
        return _validate(rest, model)
    except ValidationError:
        return None


def _non_json(value: Any, at: Location) -> Iterator[Problem]:
    """Report values that YAML allows and JSON does not, because workers receive the manifest as JSON."""
    if isinstance(value, dict | list) and len(at) >= MAX_LEVELS:  # `--set` can add levels to a manifest
        yield Problem(shorten(_path(at), _SHOWN_LENGTH), "", TOO_DEEP)
    elif isinstance(value, dict):
        for key, item in value.items():
            if isinstance(key, str):
                yield from _non_json(item, (*at, key))
            else:
                remedy = f"the key {key!r} must be a string: quote it"
                if type(key) in (int, float) and item is None:  # as in {lr: 0,05}
                    remedy += ", or write a decimal point if it continues the number before the comma"
                yield Problem(_path((*at, str(key))), "", remedy)
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _non_json(item, (*at, index))
    elif isinstance(value, float) and not math.isfinite(value):
        yield Problem(_path(at), repr(value), "must be a finite number")
    elif value is not None and not isinstance(value, str | int | float):
        kind = type(value).__name__
        yield Problem(_path(at), _shorten(value), f"is a YAML {kind}: quote it to make it a string")


def _problem(detail: ErrorDetails, model: type[BaseModel]) -> Problem:
    location, owner, field = _walk(detail["loc"], model)
    path = _path(location)
    given = detail["input"]
    described = (field.description or "").split("\n", 1)[0] if field else ""
    match detail["type"]:
        case "union_tag_invalid" | "union_tag_not_found":
            return _wrong_tag(path, detail)
        case "missing":
            return Problem(path, "", f"is required: {described}" if described else "is required")
        case "extra_forbidden":
            name = str(location[-1])
            remedy = _unknown_field(name, owner, model) + _character_hint(name)
        case "string_pattern_mismatch":
            remedy = f"has the wrong format. {described}{_character_hint(given)}"
        case "model_type" | "model_attributes_type" | "dict_type":
            remedy = "must be a mapping"
        case "float_type" | "int_type" | "bool_type" if isinstance(given, str):
            remedy = remedy_of(detail["msg"]) + _number_hint(given)
        case "string_type" if isinstance(given, bool):
            remedy = "must be a string: quote it, because YAML reads yes, no, on and off as booleans"
        case _:
            remedy = remedy_of(detail["msg"]) + _character_hint(given)
    return Problem(path, _shorten(given), remedy)


def _wrong_tag(path: str, detail: ErrorDetails) -> Problem:
    context = detail.get("ctx", {})
    discriminator = str(context.get("discriminator", "kind")).strip("'")
    field = f"{path}.{discriminator}"
    if "tag" not in context:
        return Problem(field, "", "is required")
    tags = [tag.strip("' ") for tag in context["expected_tags"].split(",")]
    return Problem(field, repr(context["tag"]), f"is not a known kind; {_hint(str(context['tag']), tags)}")


def remedy_of(message: str) -> str:
    """Reword a pydantic error message for users, as in "must be a whole number"."""
    message = message.removeprefix("Value error, ").replace("Input should be", "must be")
    for pydantic_name, plain_name in _PLAIN_TYPE_NAMES.items():
        message = message.replace(pydantic_name, plain_name)
    return message.replace("String should have", "must have").replace("List should have", "must have")


def _number_hint(given: str) -> str:
    """Return the end of an error message for a quoted or mistyped number or boolean; "" if no hint fits."""
    if given == "None":
        return "; to leave it unset, remove the field"
    try:
        parsed = json.loads(given.lower())
    except ValueError:
        return _character_hint(given)
    return "; remove the quotes" if isinstance(parsed, int | float) else ""


def _character_hint(given: object) -> str:
    """Return the hint for a string with a character beyond ASCII, which may look like a plain one."""
    unusual = [character for character in given if not character.isascii()] if isinstance(given, str) else []
    return f"; it contains {describe_character(unusual[0])}" if unusual else ""


def _unknown_field(name: str, owner: type[BaseModel], root: type[BaseModel]) -> str:
    if issubclass(owner, SpecModel) and name in owner.unit_hints:
        return f"is not a field; {owner.unit_hints[name]}"
    section, is_path, rest = name.partition(".")
    if is_path and section in _names(owner):
        return f"is not a field; a manifest nests its keys, so write {rest} under {section}"
    elsewhere = " or ".join(map(_path, _paths_of(name, root)))
    return f"is not a field; {_hint(name, list(_names(owner)), elsewhere)}"


def _paths_of(name: str, model: type[BaseModel]) -> Iterator[Location]:
    """Yield the paths in `model` at which a field with this name is valid."""
    for field_name, field in zip(_names(model), model.model_fields.values(), strict=True):
        if field_name == name:
            yield (field_name,)
        for section in _sections_in(field.annotation):
            yield from ((field_name, *place) for place in _paths_of(name, section))


def _sections_in(annotation: Any) -> list[type[BaseModel]]:
    """Return the model of a field, unless it is inside a list or a union of several."""
    return [model for model in _models_in(annotation) if annotation in (model, model | None)]


def _hint(name: str, valid: list[str], elsewhere: str = "") -> str:
    close = difflib.get_close_matches(name.lower(), [choice.lower() for choice in valid], n=1)
    for choice in valid:
        if choice.lower() in close:
            return f"did you mean {choice}?"
    if elsewhere:
        return f"did you mean {elsewhere}?"
    return "valid choices: " + ", ".join(valid)


def _names(model: type[BaseModel]) -> Iterator[str]:
    return (field.alias or name for name, field in model.model_fields.items())


def _walk(location: Location, model: type[BaseModel]) -> _ErrorLocation:
    """Follow an error's location through the models, dropping the union tags that pydantic inserts."""
    path: list[int | str] = []
    field: FieldInfo | None = None
    candidates: list[type[BaseModel]] = [model]  # the possible models of the current value
    owner = model
    for part in location:
        tagged = [candidate for candidate in candidates if part in _tags(candidate)]
        if tagged and len(candidates) > 1:
            candidates = tagged
            continue
        path.append(part)
        if isinstance(part, str) and candidates:
            owner = candidates[0]
            field = next((f for n, f in owner.model_fields.items() if part in (n, f.alias)), None)
            candidates = _models_in(field.annotation) if field else []
    return _ErrorLocation(tuple(path), owner, field)


def _tags(model: type[BaseModel]) -> tuple[object, ...]:
    kind = model.model_fields.get("kind")
    return tuple(getattr(kind.annotation, "__args__", ())) if kind else ()


def _models_in(annotation: Any) -> list[type[BaseModel]]:
    return [
        part for part in _union_members(annotation) if isinstance(part, type) and issubclass(part, BaseModel)
    ]


def _path(location: Location) -> str:
    text = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in location)
    return text.removeprefix(".") or "document"


def _shorten(value: object) -> str:
    if isinstance(value, Mapping | list):
        return ""
    text = repr(value)
    return text if len(text) <= _SHOWN_LENGTH else text[: _SHOWN_LENGTH - len("...")] + "..."
