"""The keys of a plan, written with dots."""

import copy
from typing import Annotated, get_args, get_origin

from foedus.plan import Plan
from opt_outs import PLAIN
from pydantic import BaseModel


def _find_tables(annotation):
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return [annotation]
    arguments = get_args(annotation)[:1] if get_origin(annotation) is Annotated else get_args(annotation)
    return [table for argument in arguments for table in _find_tables(argument)]


def list_keys():
    """Return every key of ``Plan`` and of its tables. A table within a table counts as one key."""
    keys = set()
    for name, field in Plan.model_fields.items():
        tables = _find_tables(field.annotation)
        keys |= {f"{name}.{key}" for table in tables for key in table.model_fields} or {name}
    return keys


def with_keys(values, changes):
    """Return a plan's values with the dotted keys set. None removes a key, or opts out of a defence."""
    values = copy.deepcopy(values)
    for key, value in changes.items():
        name, _, last = key.rpartition(".")
        if name and values.get(name) is None:
            values[name] = {}
        table = values[name] if name else values
        if value is None and key in PLAIN:
            values[key] = copy.deepcopy(PLAIN[key])
        elif value is None:
            table.pop(last, None)
        else:
            table[last] = value
    return values
