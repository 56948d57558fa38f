"""The column checks of a simulation. One user holds all sites' records, so they are exact."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from ..algorithms.scaling.comparison import warn_of_mismatch
from ..client_sdk.task import Task
from ..client_sdk.tasks.column_check import compare_task, describe_padding
from ..core.notice import Notice
from ..models.modelfile import Model


def report_padding(tasks: Mapping[str, Task]) -> list[Notice]:
    """Return a warning for the first site whose series seem to be padded with zeros."""
    for site, task in tasks.items():
        with suppress(Exception):  # the site's first job reports the error
            for question in describe_padding(task).questions:
                return [Notice("zero_padding", f"At {site}: {question}")]
    return []


def report_mismatches(tasks: Mapping[str, Task], model: Model) -> list[Notice]:
    """Return a warning for each site whose columns differ grossly from the scale of the run's model."""
    notices = []
    for site, task in tasks.items():
        with suppress(Exception):  # a site that cannot be read has not taken part
            if sentences := compare_task(task, model).sentences:
                notices.append(warn_of_mismatch(site, list(sentences), " ".join(sentences.values())))
    return notices
