"""The calls with which a worker loads its task from ``site.toml`` and describes it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from ....core.configuration import validate
from ....core.parameters import use_parameters
from ....core.toml_parser import parse_toml
from ....plan import LocalTraining
from ....planning.ported_training import PortedTraining, describe_ported
from ...config import SiteConfig
from ...storage.home import SiteHome
from ...task import Task, get_layout
from ...tasks.entry import require_code
from ...tasks.placement import DeviceReport, report_device
from ...tasks.survey import DataSurvey, survey_task
from ...training.class_numbering import TaskClasses, read_classes
from ..loading import load_tasks, make_tabular_entry
from ..readiness import open_task_mounts, record_task, require_gpu
from .call import Call, Control


@dataclass(frozen=True, slots=True)
class SiteFile:
    """A site's home and the text that its ``site.toml`` had when the site started."""

    home: Path
    text: str

    def parse(self) -> SiteConfig:
        """Return the settings; raise ``ConfigError`` if they are invalid."""
        source = str(self.home / "site.toml")
        return validate(SiteConfig, parse_toml(self.text, source), source)


@dataclass(frozen=True, slots=True)
class LoadTask(Call[DeviceReport]):
    """Import the task ``name``, but only if its code has the digest ``code_sha256``."""

    activity = "loading the task"

    site: SiteFile
    name: str
    code_sha256: str

    def load(self) -> Task:
        """Import the task; raise ``ConfigError`` on failure."""
        config = self.site.parse()
        entry = config.tasks.get(self.name) or make_tabular_entry(self.site.home)
        if self.name in config.tasks:
            mounts = open_task_mounts(SiteHome(self.site.home), config, self.name)
            mounts.require()
            record_task(SiteHome(self.site.home), config, self.name)
            mounts.watch()
        require_code(entry.entry, self.site.home, self.code_sha256)
        task = load_tasks({self.name: entry}, self.site.home, config.cluster, config.devices)[self.name].task
        require_gpu(SiteHome(self.site.home), config, task)
        return task

    def perform(self, task: Task, _control: Control) -> DeviceReport:
        """Describe the task's device, once the worker has called ``load``."""
        config = self.site.parse()
        has_layout = self.name in config.tasks and config.tasks[self.name].layout is not None
        return report_device(task, config.devices, has_layout=has_layout, may_initialise=True)


@dataclass(frozen=True, slots=True)
class ReadLayout(Call[str]):
    """Return the layout of the task's model as JSON."""

    activity = "loading the model"

    training: LocalTraining | None = None

    def perform(self, task: Task, _control: Control) -> str:
        return get_layout(task, self.training).to_json()


@dataclass(frozen=True, slots=True)
class DescribePorted(Call[PortedTraining | None]):
    """Describe the training code that the task was ported from, without reading a record."""

    def perform(self, task: Task, _control: Control) -> PortedTraining | None:
        return describe_ported(task)


@dataclass(frozen=True, slots=True)
class ReadClasses(Call[TaskClasses | None]):
    """Return what the task and its datasets say about their classes."""

    training: LocalTraining

    def perform(self, task: Task, _control: Control) -> TaskClasses | None:
        with use_parameters(self.training.parameters):  # they may select the data
            return read_classes(task, probe=True)


@dataclass(frozen=True, slots=True)
class SurveyData(Call[DataSurvey]):
    """Read the task's data with the parameters of ``training``, or else with none."""

    activity = "reading the data"

    training: LocalTraining | None = None

    def perform(self, task: Task, control: Control) -> DataSurvey:
        with use_parameters(self.training.parameters if self.training else {}):
            return survey_task(task, control.check)
