"""What work costs the site's datasets: asked for before it is taken, charged before the data are looked at.

What this site's updates cost it, where their sum has noise. It is said, and no budget hangs on it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from ...core.clock import SystemClock
from ...core.configuration import load
from ...core.logs import log_event
from ...errors import BudgetExhausted, SiteVeto
from ...plan import Evaluation, Protection
from ...privacy.accounting.accountant import PrivacyLoss
from ...privacy.accounting.renyi import epsilon
from ...privacy.analytics.sessions import DELTA
from ...privacy.evaluation import calibrate
from ...privacy.events import Event, NoiselessRelease
from ...privacy.secagg.client.dp_events import get_incurred_event, make_example_event, make_site_event
from ...privacy.secagg.client.state import SiteState
from ...privacy.secagg.parameters.descriptor import Noise, SessionDescriptor
from ...protos.messages import Phase, Work
from ..config import LedgerSettings
from ..home import SiteHome
from ..ledger.balance import RunStatement, group_private_runs, summarise_run
from ..ledger.chain import Chain
from ..ledger.entries import Charge, Purpose, Use
from ..ledger.ledger import Ledger
from ..loading import InstalledTask
from ..policy import Policy
from ..task import TrainingJob, dp_sgd_parameters
from .evaluation import SplitTask, require_per_example
from .job import Interrupted

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PrivacyBudgets:
    """The datasets of a site, as its policy names and limits them.

    Its methods read files and work out prices, which can take seconds: call them in a thread. Each raises
    ``BudgetExhausted`` where the policy does not allow what is asked for, and ``StoreError`` where the ledger cannot be
    trusted or written.

    Args:
        home: where the policy is, which is read anew each time.
        federation: for which the site works.
        ledger: where charges are kept, perhaps those of other federations too.
    """

    home: SiteHome
    federation: str
    ledger: Ledger
    _splits: dict[tuple[str, str], str] = field(default_factory=dict, init=False, compare=False)

    def plan_use(
        self,
        task: InstalledTask,
        job: TrainingJob,
        phase: Phase,
        protection: Protection,
        evaluation: Evaluation | None = None,
    ) -> Use:
        """What work is for the site's data, if it may be done now; nothing is charged.

        Args:
            job: a training, or the round whose model is evaluated.
            protection: of the update.
            evaluation: the plan's settings, if they protect metrics.

        Raises:
            ConfigError: the task, its data or the target allow no DP-SGD, which the job asks for.
        """
        policy = load(Policy, self.home.policy)
        use = Use(
            dataset=policy.dataset_of(task.task.name),
            purpose="training" if phase.trains else "evaluation",
            federation=self.federation,
            run=job.run,
            round=job.round,
            events=_events(task, job, protection) if phase.trains else (_plan_evaluation(task, job, evaluation),),
            code_sha256=task.code_sha256,
        )
        if not use.events and policy.limits_of(use.dataset).limited and not policy.secure.min_noise_multiplier:
            raise BudgetExhausted(
                f"dataset {use.dataset} has a privacy budget, and the site's policy demands no noise of secure sums: "
                'either the plan needs [privacy] with unit = "example", or the policy secure.min_noise_multiplier'
            )
        self.require(use)
        return use

    def attach_split(self, use: Use, task: InstalledTask, check: Callable[[], None]) -> Use:
        """Return the use with the digest of the task's held-out set, if that is disjoint from its training set.

        The examples are compared once per run and process.
        """
        limits, key = load(Policy, self.home.policy).limits_of(use.dataset), (use.run, task.task.name)
        if limits.split != "check" or not isinstance(task.task, SplitTask):
            return use
        if key not in self._splits:
            try:
                self._splits[key] = task.task.fingerprint_split(check)
            except Interrupted:
                raise
            except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
                log_event(log, "split_not_checked", logging.WARNING, error, dataset=use.dataset)
                self._splits[key] = ""
        return replace(use, split=self._splits[key])

    def summarise_runs(self, run: str | None, limit: int) -> list[RunStatement]:
        """Return the statement of one run of this federation, or of its last ``limit`` runs that used noise."""
        policy = load(Policy, self.home.policy)
        uses = (entry.use for entry in self.ledger.chain.entries() if isinstance(entry, Charge))
        runs = group_private_runs(use for use in uses if use.federation == self.federation and run in (None, use.run))
        return [summarise_run(one, policy.limits_of(one[-1].dataset)) for one in runs[-limit:]]

    def plan_secagg_use(self, task: str, session: SessionDescriptor) -> Use:
        """What a secure sum is for the examples behind an update that has no noise of its own."""
        dataset = load(Policy, self.home.policy).dataset_of(task)
        return self._of_session(session, dataset, "sum", make_example_event(session))

    def charge_answer(self, session: SessionDescriptor, cost: Event) -> None:
        """Enter what an answer costs each person, before anything of it leaves, if the policy says whose records these
        are."""
        if (dataset := load(Policy, self.home.policy).analytics.dataset) is not None:
            self.charge(self._of_session(session, dataset, "answer", cost))

    def require(self, use: Use) -> PrivacyLoss:
        """What all uses of the dataset cost once there is this one."""
        return self.ledger.require(use, load(Policy, self.home.policy).limits_of(use.dataset))

    def charge(self, use: Use) -> None:
        """Enter a use, just before the data are looked at, or a sum before an update is masked for it."""
        self.ledger.charge(use, load(Policy, self.home.policy).limits_of(use.dataset))

    def charge_training(self, use: Use, task: InstalledTask, job: TrainingJob, protection: Protection) -> None:
        """Enter a training that was asked for, at what it costs by now: there may be fewer examples than there were."""
        self.charge(replace(use, events=_events(task, job, protection)))

    def release(self, work: Work, sha256: str) -> None:
        """Let what came of a training leave, in whatever form.

        Raises:
            SiteVeto: it was not charged.
        """
        self.ledger.release(self.federation, work.run, work.round, sha256)

    def require_examples(self, use: Use, num_examples: int) -> None:
        """Check that metrics rest on enough examples to leave. How many there are, the refusal does not say.

        Raises:
            SiteVeto: they are too few.
        """
        fewest = load(Policy, self.home.policy).limits_of(use.dataset).min_examples
        if num_examples < fewest:
            raise SiteVeto(
                f"metrics of dataset {use.dataset} rest on fewer examples than the site's min_examples {fewest}"
            )

    def _of_session(self, session: SessionDescriptor, dataset: str, purpose: Purpose, event: Event) -> Use:
        return Use(
            dataset=dataset,
            purpose=purpose,
            federation=self.federation,
            run=session.run,
            round=session.round,
            events=(event,),
            session=session.sid.hex(),
        )


def open_ledger(home: SiteHome, place: LedgerSettings) -> Ledger:
    """A site's ledger; its folder is made once something is charged."""
    return Ledger(Chain(home.path / place.folder / "ledger", home.path / place.counter), SystemClock())


def _plan_evaluation(task: InstalledTask, job: TrainingJob, evaluation: Evaluation | None) -> Event:
    if evaluation is None or evaluation.privacy is None:
        return NoiselessRelease()
    require_per_example(task.task)
    return calibrate(evaluation, job.rounds)


def _events(task: InstalledTask, job: TrainingJob, protection: Protection) -> tuple[Event, ...]:
    if (found := dp_sgd_parameters(task.task, job)) is not None:
        return found.events
    # Under protection it is the sum that leaves, and its noise is known once there is a session.
    return (NoiselessRelease(),) if protection == "none" else ()


def compute_session_epsilon(session: SessionDescriptor) -> float | None:
    """ε of one sum of updates, at δ = 1e-6; None without noise, where no ε holds."""
    return None if session.noise is Noise.NONE else epsilon([make_site_event(session)], DELTA)


def log_spent(state: SiteState | None) -> None:
    """Say what a round has cost, before its state is forgotten; nothing where no ε holds.

    Args:
        state: of the latest attempt; None if there was no sum.
    """
    if (
        state is None
        or get_incurred_event(state) is None
        or (spent := compute_session_epsilon(state.descriptor)) is None
    ):
        return
    session = state.descriptor
    log_event(log, "privacy_spent", run=session.run, round=session.round, epsilon=round(spent, 6), delta=DELTA)
