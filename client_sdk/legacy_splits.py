"""The name under which a task's survey imports ``describe_splits``."""

from .splits import describe_splits

describe_legacy_splits = describe_splits
