"""Calls into task code for the review of a run. Only a probe and those for private work read records."""

from __future__ import annotations

from dataclasses import dataclass

from ...core.parameters import use_parameters
from ...plan import LocalTraining, Plan
from ...planning.ported_training import PortedTraining, describe_ported
from ...protos.messages import LayerReport
from ..data.cache import read_data_once
from ..task import Task, get_layout
from ..tasks.duration import estimate_seconds
from ..tasks.interchange.description import describe_task
from ..tasks.interchange.modules import find_torch_task
from ..tasks.layer_report import report_layers, report_size
from ..tasks.person import describe_person, find_refusal, get_person
from ..tasks.survey import DataSurvey, survey_task
from ..training.algorithm.structure import read_structure
from ..training.class_numbering import TaskClasses, read_classes
from .call import Call, Control
from .evaluation import SplitTask
from .task_calls import JobSettings


@dataclass(frozen=True, slots=True)
class ChecksSplit(Call[bool]):
    """Return whether the task can compare its training and held-out records."""

    def perform(self, task: Task, _control: Control) -> bool:
        return isinstance(task, SplitTask)


@dataclass(frozen=True, slots=True)
class CheckPerson(Call[str]):
    """Return the result of ``find_refusal``."""

    training: LocalTraining

    def perform(self, task: Task, _control: Control) -> str:
        with use_parameters(self.training.parameters):  # they may select the table
            return find_refusal(task)


@dataclass(frozen=True, slots=True)
class NamePerson(Call[str]):
    """Return the result of ``describe_person``, or "" if the task does not group its records by person."""

    training: LocalTraining

    def perform(self, task: Task, _control: Control) -> str:
        with use_parameters(self.training.parameters):
            person = get_person(task)
        return "" if person is None or person is False else describe_person(person)


@dataclass(frozen=True, slots=True)
class ReadStructure(Call[str]):
    """Return the result of ``read_structure``."""

    job: JobSettings

    def perform(self, task: Task, control: Control) -> str:
        return read_structure(task, self.job.to_job(control))


@dataclass(frozen=True, slots=True)
class ReportLayers(Call[LayerReport]):
    """Return the result of ``report_layers``."""

    activity = "choosing the layers to train"

    plan_json: str
    job: JobSettings
    num_sites: int

    def perform(self, task: Task, control: Control) -> LayerReport:
        return report_layers(task, Plan.model_validate_json(self.plan_json), self.job.to_job(control), self.num_sites)


@dataclass(frozen=True, slots=True)
class ReportSize(Call[int]):
    """Return the result of ``report_size``."""

    job: JobSettings

    def perform(self, task: Task, control: Control) -> int:
        return report_size(task, self.job.to_job(control))


@dataclass(frozen=True, slots=True)
class EstimateSeconds(Call[float]):
    """Return the result of ``estimate_seconds``."""

    activity = "timing a step"

    job: JobSettings
    noise: float

    def perform(self, task: Task, control: Control) -> float:
        return estimate_seconds(task, self.job.to_job(control), self.noise)


@dataclass(frozen=True, slots=True)
class CompareBase(Call[str]):
    """Return how the task's base differs from these fingerprints, or ""."""

    training: LocalTraining
    base_state: str

    def perform(self, task: Task, _control: Control) -> str:
        if (torch_task := find_torch_task(task)) is None:
            return ""
        with use_parameters(self.training.parameters):  # they may select the model
            return torch_task.compare_base(self.base_state)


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
        with use_parameters(self.training.parameters if self.training else {}), read_data_once():
            return survey_task(task, control.check)


@dataclass(frozen=True, slots=True)
class DescribeTask(Call[str]):
    """Return the schema of the task's model as JSON."""

    def perform(self, task: Task, _control: Control) -> str:
        return describe_task(task).to_json()
