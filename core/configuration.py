"""Load TOML files into frozen pydantic models, with errors that name the file, the key, the value and the fix."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, TypeVar, get_args, get_origin

from pydantic import BaseModel, ConfigDict, ValidationError, ValidationInfo, model_validator

from ..errors import ConfigError
from .inputs import read_text
from .retired_keys import Retired, UserInput, drop_retired_keys, warn_once
from .toml_parser import parse_toml

_ANY_NAME = "NAME"  # in a table's path, stands for a key that the user chooses
_NAME_RULE = "a name of 1 to 63 lower-case letters (a-z), digits, '.', '_' or '-' that starts with a letter or digit"
_PATTERN_RULES = {
    r"^[a-z0-9][a-z0-9._-]{0,62}$": _NAME_RULE,
    r"^(\*|[a-z0-9][a-z0-9._-]{0,62})$": f'"*" or {_NAME_RULE}',
    r"^[^:]+:[A-Za-z_][A-Za-z0-9_.]*$": "FILE.py:NAME or MODULE:NAME",
    r"^(any|[0-9a-f]{32})$": '"any" or 32 lower-case hexadecimal digits',
    r"^([^:]+:[A-Za-z_][A-Za-z0-9_.]*|proposed)$": "FILE.py:NAME or MODULE:NAME",
    r"^[^/:]+:[A-Za-z_][A-Za-z0-9_]*$": "FILE.py:NAME, with a NAME that has no dot",
    r"^(any|proposed|[0-9a-f]{64})$": '"proposed", "any" or 64 lower-case hexadecimal digits',
    r"^[0-9a-f]{64}$": "64 lower-case hexadecimal digits",
    r"\.prom$": "a file name that ends with .prom",
}
_CREDENTIALS = re.compile(r":[^:@]*@|password\s*=|secret\w{0,20}\s*=", re.IGNORECASE)  # as in a URL: never shown
_TYPE_RULES = {
    "model_type": "a table",
    "model_attributes_type": "a table",
    "dict_type": "a table",
    "tuple_type": "a list, […] or [[table]]",
    "string_type": "text in quotation marks",
}


class Settings(BaseModel):
    """Base class of configuration models, which are immutable and reject unknown keys."""

    # Before 2.10, pydantic warns about every field whose name starts with "model_".
    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, protected_namespaces=())
    retired_keys: ClassVar[Mapping[str, Retired]] = {}

    @model_validator(mode="before")
    @classmethod
    def _drop_retired_keys(cls, values: Any, info: ValidationInfo) -> Any:
        if cls.retired_keys and isinstance(info.context, UserInput) and isinstance(values, Mapping):
            return drop_retired_keys(cls.retired_keys, values, info.context)
        return values

    @model_validator(mode="before")
    @classmethod
    def _reject_booleans_as_numbers(cls, values: Any, info: ValidationInfo) -> Any:
        """Keep pydantic from reading ``rounds = true`` as 1."""
        if not isinstance(info.context, UserInput) or not isinstance(values, Mapping):
            return values
        for key, field in cls.model_fields.items():
            value, types = values.get(key), _list_types(field.annotation)
            if bool in types or not (int in types or float in types):
                continue
            items = value.values() if isinstance(value, dict) else value if isinstance(value, list) else [value]
            if any(isinstance(item, bool) for item in items):
                context = {"error": "expected a number, not true or false"}
                raise ValidationError.from_exception_data(
                    cls.__name__, [{"type": "value_error", "loc": (key,), "input": None, "ctx": context}]
                )
        return values


S = TypeVar("S", bound=BaseModel)


def read_toml(path: Path) -> dict[str, Any]:
    """Parse a TOML file; raise ConfigError if it is missing, too large or malformed."""
    return parse_toml(read_text(path), str(path))


def load(model: type[S], path: Path) -> S:
    """Load the TOML file ``path`` as ``model``; raise ConfigError if it is unreadable or invalid."""
    return validate(model, read_toml(path), str(path))


def validate(model: type[S], values: Mapping[str, Any], source: str) -> S:
    """Build ``model`` from ``values``. ``source`` names their origin in error messages.

    Raises:
        ConfigError: a value is invalid. It names the first such key and its value, or suggests a known key.
    """
    context = UserInput()
    try:
        settings = model.model_validate(values, context=context)
    except ValidationError as error:
        raise _explain(model, error, source, values) from None
    if context.ignored:
        warn_once(source, frozenset(context.ignored))
    return settings


def validate_json(model: type[S], text: str, source: str, context: object = None) -> S:
    """Build ``model`` from JSON text, with the same errors as ``validate``."""
    try:
        return model.model_validate_json(text, context=context)
    except ValidationError as error:
        raise _explain(model, error, source) from None


def _explain(model: type[BaseModel], error: ValidationError, source: str, values: object = None) -> ConfigError:
    faults = error.errors(include_url=False)
    fault = faults[0]
    if fault["type"] == "missing":  # it may be there, misspelt or in the wrong table
        unknown = {str(f["loc"][-1]).lower(): f for f in faults if f["type"] == "extra_forbidden"}
        if near := difflib.get_close_matches(str(fault["loc"][-1]), unknown, 1, 0.75):
            fault = unknown[near[0]]
    # pydantic also lists the member of a union that it tried, such as "tuple[str, ...]".
    location = list(_drop_union_tags(fault["loc"], values))
    if fault["type"] != "extra_forbidden":
        location = [part for part in location if not re.fullmatch(r"[\w-]*\[.*\]|constrained-\w+", part)]
    written = location[location.index("") + 1 :] if "" in location[:-1] else location  # skip an unnamed entry
    key = ".".join(part if re.fullmatch(r"[\w-]{1,80}", part) else repr(part[:80]) for part in written)
    if fault["type"] == "extra_forbidden":
        tag = fault["loc"][-2] if len(fault["loc"]) > 1 else ""  # in a tagged union, pydantic puts it before the key
        return ConfigError(f"{source}: {key} is not a known key", hint=_suggest_key(model, location, str(tag)))
    if fault["type"] == "missing":
        return ConfigError(f"{source}: {key} is missing", hint=_suggest_quotes(fault) or f"add {key} = …")
    context = fault.get("ctx", {})
    if fault["type"] == "union_tag_not_found":
        return ConfigError(f"{source}: {key}: the key {context['discriminator']} is missing")
    if fault["type"] == "union_tag_invalid":
        name, seen_tag = context["discriminator"].strip("'"), context["tag"]
        return ConfigError(f"{source}: {key}.{name}: expected one of {context['expected_tags']} (got {seen_tag!r:.80})")
    rule = _PATTERN_RULES.get(context.get("pattern", "")) or _TYPE_RULES.get(fault["type"])
    reason = f"expected {rule}" if rule else fault["msg"].removeprefix("Value error, ")[:1000].replace("\n", r"\n")
    for other in faults[1:]:  # the other member of a union, such as "any"
        if other["type"] == "literal_error" and other["loc"][:-1] == fault["loc"][:-1] and "[" in str(other["loc"][-1]):
            reason += f", or {other['ctx']['expected']}"
    seen = fault.get("input")
    if _CREDENTIALS.search(repr(seen)[:10_000]):
        seen = None
    shown = "" if isinstance(seen, Mapping) or seen is None else f" (got {seen!r:.80})"
    hint = f'for example "{make_name(str(seen or ""))}"' if rule == _NAME_RULE else ""
    if rule == "a table" and key:
        hint = _suggest_table(model, location, key, seen)
    subject = f"{source}: {key}" if key else source
    return ConfigError(f"{subject}: {reason}{shown}", hint=hint)


def _drop_union_tags(location: Sequence[str | int], values: Any) -> Iterator[str]:
    """Yield the keys of an error's location, without the "example" that pydantic adds for ``unit = "example"``."""
    for index, part in enumerate(location, 1):
        if isinstance(values, Mapping):
            if (
                part not in values
                and index < len(location)
                and any(v == part for v in values.values() if type(v) is str)
            ):
                continue
            values = values.get(part)
        else:
            values = values[part] if isinstance(values, list) and isinstance(part, int) and part < len(values) else None
        yield str(part)


def make_name(text: str) -> str:
    """Turn free text into a valid name of a run, site or task: "My Study" becomes "my-study"."""
    return re.sub(r"[^a-z0-9._-]+", "-", text.lower()).lstrip("._-")[:63] or "unnamed"


def _suggest_table(model: type[BaseModel], location: Sequence[str], key: str, value: object) -> str:
    """Show how to write the table ``key``, which was given a plain value."""
    parent, _, index = key.rpartition(".")
    header = f"[[{parent}]]" if index.isdigit() else f"[{key}]"
    is_name = isinstance(value, str) and value == make_name(value) and (tuple(location), "name") in list_keys(model)
    entry = f'name = "{value}"' if is_name else "key = value"
    return f"write {header} on a line of its own, with {entry} below it"


def _suggest_quotes(fault: Mapping[str, Any]) -> str:
    """Explain a missing key that is one table too deep because a name has a dot, as in ``ph.ecog = { type = … }``."""
    *parents, key = fault["loc"]
    if parents and isinstance(table := fault["input"], Mapping):
        for name, inner in table.items():
            if isinstance(inner, Mapping) and key in inner:
                dotted = f"{parents[-1]}.{name}"
                return f"if {dotted!r:.80} is one name, put it in quotation marks"
    return ""


def _suggest_key(model: type[BaseModel], location: Sequence[str], tag: str) -> str:
    """Suggest the table that an unknown key belongs in, or the key that was meant, or list the valid keys."""
    *parents, key = location
    tables: dict[tuple[str, ...], set[str]] = {}
    for path, name in list_keys(model, tag=tag):
        tables.setdefault(path, set()).add(name)
    enclosing = [
        path
        for path in tables
        if len(path) <= len(parents) and all(a in (b, _ANY_NAME) for a, b in zip(path, parents, strict=False))
    ]
    here = max(enclosing, key=len, default=())
    known = sorted(tables.get(here, set()) - {key})
    homes = [path for path, names in tables.items() if key in names and path != here]
    if homes and not difflib.get_close_matches(key, known, 1, 0.9):
        home = min(homes, key=lambda path: (path not in enclosing, len(path)))
        if "" in parents:  # an unnamed entry stands for the whole file
            home = home[parents.index("") + 1 :]
        return f"move it to the table [{'.'.join(home)}]" if home else "move it above the first table"
    for names in (known, sorted(set().union(*tables.values()) - {key})):
        if near := difflib.get_close_matches(key.lower(), names, 1):
            return f"did you mean {near[0]}?"
    return f"remove it, or use one of: {', '.join(known)}" if known else "remove it"


def list_keys(annotation: Any, path: tuple[str, ...] = (), tag: str = "") -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield every key that a type allows, with the path of its table. ``tag`` selects a member of a union."""
    if get_origin(annotation) is not None:
        members = get_args(annotation)
        for inner in [one for one in members if _has_tag(one, tag)] or members:
            yield from list_keys(inner, (*path, _ANY_NAME) if get_origin(annotation) is dict else path, tag)
    elif isinstance(annotation, type) and issubclass(annotation, BaseModel):
        for name, field in annotation.model_fields.items():
            yield path, name
            if name not in path:  # a model may contain itself
                yield from list_keys(field.annotation, (*path, name), tag)


def _has_tag(member: Any, tag: str) -> bool:
    """Return whether a model has a literal field with this value, such as ``method = "cox"``."""
    if get_origin(member) is not None or not (isinstance(member, type) and issubclass(member, BaseModel)):
        return False
    return any(tag in get_args(field.annotation) for field in member.model_fields.values())


def _list_types(annotation: Any) -> list[Any]:
    return [leaf for inner in get_args(annotation) for leaf in _list_types(inner)] or [annotation]
