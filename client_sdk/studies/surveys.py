"""A site's folder ``surveys``: what each task's data showed."""

from __future__ import annotations

import json
import shlex
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from ...core.class_names import Names
from ...core.files import private_folder, write_private
from ...errors import ConfigError
from ..config.data_rules import DataNotes, DataRules, use_data_rules
from ..policy import Policy
from ..policy.current import open_policy
from ..policy.schema import ANY_CODE
from ..storage.home import SiteHome
from ..tasks.survey import DataSurvey

_SURVEY = TypeAdapter(tuple[str, DataSurvey])


def needs_survey(policy: Policy, task: str) -> bool:
    """Return whether a site has a use for a task's survey: a budget to protect, or an approval page."""
    return policy.approve_studies or policy.limits_of(policy.dataset_of(task)).limited


def read_site_rules(home: Path, task: str) -> DataRules:
    """Return a task's rules at the site in ``home``. Without a valid policy, which any job needs, there are none."""
    with suppress(ConfigError):
        return SurveyStore(SiteHome(home)).read_rules(open_policy(SiteHome(home)).read(), task)
    return DataRules()


@dataclass(frozen=True, slots=True)
class SurveyStore:
    """A site's surveys. Its methods raise StoreError."""

    home: SiteHome

    def read(self, task: str, code_sha256: str) -> DataSurvey | None:
        """Return the survey of this version of a task, if there is one."""
        with suppress(OSError, ValueError):  # it can be repeated
            surveyed, survey = _SURVEY.validate_json(self._locate(task).read_bytes())
            if code_sha256 in (surveyed, ANY_CODE):
                return survey
        return None

    def save(self, task: str, code_sha256: str, survey: DataSurvey) -> None:
        """Replace a task's survey."""
        self._write(self._locate(task), _SURVEY.dump_json((code_sha256, survey)))

    def save_warning(self, task: str, code_sha256: str, warning: str) -> None:
        """Replace the result of ``TryExamples``. It has its own file, which no review reads or replaces."""
        self._write(self._locate(task, "examples"), json.dumps({code_sha256: warning}).encode())

    def read_rules(self, policy: Policy, task: str) -> DataRules:
        """Return the rules under which a task's code runs."""
        rules = DataRules(one_example_at_a_time=policy.one_example_at_a_time)
        if task not in policy.tasks:
            return rules
        approved = policy.tasks[task]
        rules = replace(rules, equal_rows=approved.equal_rows)
        if not policy.limits_of(policy.dataset_of(task)).limited:
            return rules
        survey = self.read(task, approved.code_sha256)
        if survey is None:
            return rules
        return replace(rules, assumes_copies=survey.has_likely_copies)

    def describe(self, policy: Policy, task: str, code_sha256: str, labels: Names = ()) -> DataNotes:
        """Return the notes on a task's data for a run with these class names."""
        survey = self.read(task, code_sha256) or DataSurvey()
        arguments = shlex.join([task, "--home", str(self.home.path)])
        with use_data_rules(self.read_rules(policy, task)):
            notes = survey.describe(arguments, labels)
        with suppress(OSError, ValueError, AttributeError):
            if warning := json.loads(self._locate(task, "examples").read_bytes()).get(code_sha256):
                question = f"{warning} Is that intended? If not, fix it and run 'foedus site approve {arguments}'."
                notes += DataNotes(questions=(question,))
        return notes

    def _locate(self, task: str, kind: str = "task") -> Path:
        return self.home.surveys / f"{kind}-{task}.json"

    def _write(self, path: Path, content: bytes) -> None:
        private_folder(self.home.surveys)
        write_private(path, content)
