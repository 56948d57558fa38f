"""Results of the client with only the fields that a test cares about."""

from dataclasses import MISSING, fields

_EMPTY = {"str": "", "int": 0, "float": 0.0, "bool": False, "Mapping": {}, "tuple": ()}


def make(kind, **values):
    """Build a result whose other required fields are empty, or None where that is allowed."""
    required = [one for one in fields(kind) if one.default is MISSING and one.default_factory is MISSING]
    empty = {one.name: None if "None" in one.type else _EMPTY.get(one.type.partition("[")[0]) for one in required}
    return kind(**empty | values)
