"""An update leaves its site: as it is, or masked once the others' shares have come.

Updates that lie ready before there is a secure sum for them: which one an order asks for, and what it weighs.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, replace

from ...core.configuration import load
from ...core.logs import log_event
from ...errors import FoedusError, InvalidUpdate, SiteVeto, StaleRound
from ...privacy.secagg.client.member import BufferedUpdate
from ...privacy.secagg.parameters.descriptor import SessionDescriptor
from ...protos.config_digest import training_sha256
from ...protos.messages import Assignment, Phase, Work
from ..policy import Policy, check_round
from ..secagg.client import SecAggClient, compute_weight, read_update
from ..secagg.steps import Update
from ..storage.outbox import Outbox
from ..transport.backoff import Backoff
from ..transport.payload import UploadPayload
from ..transport.transfer import Connect, ProgressCallback, is_retryable, upload
from .budget import PrivacyBudgets
from .job import Interrupted, Job
from .privacy_report import PrivacyReporter

log = logging.getLogger(__name__)


def find_update(outbox: Outbox, order: Assignment) -> UploadPayload | None:
    """The update that an order asks for, if it lies in the outbox.

    That is one that was trained for this very order; or the newest of its run that was prepared, by an order that said
    the same of training. So a server cannot have had the others in a sum trained in a way that teaches them nothing.
    """
    if order.staleness:
        newest = outbox.newest(order.work.run, order.work.round)
        if newest is None:
            return None
        made = newest.header
        work = Work(made.run, made.round, Phase.PREPARE)
        order = replace(order, work=work, model_sha256=made.model_sha256, staleness=())
    return outbox.find(order.work.run, order.work.round, order.model_sha256, training_sha256(order))


def require_prepared(order: Assignment, parcel: UploadPayload | None, policy: Policy) -> BufferedUpdate | None:
    """What the site knows of an update that it has prepared; None where the order asks for none.

    Raises:
        StaleRound: there is none, or its model is too old.
        SiteVeto: fewer sites are asked for theirs than the policy demands; it could not be said before.
    """
    if not order.staleness:
        return None
    if parcel is None:
        raise StaleRound(f"no update of run {order.work.run} lies ready at this site")
    if refusal := check_round(policy, order.cohort_size, order.protection, prepares=True):
        raise SiteVeto(refusal.reason)
    age = order.work.round - parcel.header.round
    if age >= len(order.staleness):
        raise StaleRound(f"the update's model is {age} models old, the run takes up to {len(order.staleness) - 1}")
    return BufferedUpdate(bytes.fromhex(parcel.header.model_sha256), order.staleness[age])


@dataclass(frozen=True, slots=True)
class Uploader:
    """The way of updates from the outbox to the server.

    Args:
        outbox: where they lie until the server has decided.
        sums: this site's part in secure sums.
        accounts: lets nothing leave that was not charged.
        connect: the channel of the moment.
        moved: told how many bytes have gone.
        reporter: sends the ledger's figures after secure aggregation is charged.
    """

    outbox: Outbox
    sums: SecAggClient
    accounts: PrivacyBudgets
    connect: Connect
    moved: ProgressCallback
    reporter: PrivacyReporter

    async def deliver(self, job: Job) -> None:
        """Bring a job's update to the server, however often the connection breaks; nothing, if none lies there.

        Raises:
            Interrupted: the job was called off.
            PolicyRefused: it was not charged, or the secure sum costs more than the policy allows.
            FoedusError: another attempt would fare no better.
        """
        work, backoff = job.work, Backoff()
        protected = job.assignment.protection != "none"
        parcel = find_update(self.outbox, job.assignment)
        if parcel is not None:
            await asyncio.to_thread(self.accounts.release, parcel.header.work, parcel.header.sha256)
        while parcel is not None and not job.stop.is_set():
            asked = job.times_assigned
            try:
                outgoing = await self._masked(job, parcel) if protected else parcel
                receipt = await upload(self.connect, outgoing, self.moved)
            except FoedusError as error:
                if job.stop.is_set():
                    raise Interrupted from None
                # Masked for an attempt that has failed: it is masked again for the next one, or released.
                stale = protected and isinstance(error, StaleRound)
                if not stale and not is_retryable(error):
                    raise
                log_event(log, "upload_interrupted", work=str(work), reason=str(error))
                await job.pause(backoff)
                continue
            self.outbox.record_receipt(parcel.header.run, parcel.header.round, parcel.header.model_sha256, receipt)
            log_event(log, "update_delivered", work=str(work), accepted=receipt.accepted, reason=receipt.reason)
            if protected and job.times_assigned != asked:
                continue  # that receipt may be for an earlier attempt
            if not protected and not receipt.accepted:
                self.outbox.release(work.run, work.round)
            return

    async def _masked(self, job: Job, parcel: UploadPayload) -> UploadPayload:
        """The update as it leaves, once the others' shares have come. The same again while the session is the same."""
        per_weight = job.assignment.examples_per_weight
        weight = compute_weight(parcel.header.num_examples, per_weight) if per_weight else None

        def update(session: SessionDescriptor) -> Update:
            joined = self.sums.store.find(session.run, session.round)
            if joined is None or joined.base_digest.hex() != parcel.header.model_sha256:
                # It would be remembered as one of that model, and could be summed once more.
                raise InvalidUpdate("the secure sum was joined with an update from another model")
            if job.assignment.privacy is None:  # what has noise of its own was charged when it was trained
                self.accounts.charge(self.accounts.plan_secagg_use(job.assignment.task, session))
            return read_update(parcel.path, session.num_values)

        masking = asyncio.ensure_future(self.sums.mask(job.assignment, update, weight))
        called_off = asyncio.ensure_future(job.cancelled.wait())
        try:
            await asyncio.wait({masking, called_off}, return_when=asyncio.FIRST_COMPLETED)
            if not masking.done():
                raise Interrupted
            step = masking.result()
        finally:
            masking.cancel()
            called_off.cancel()
        if step.reply is None:
            raise Interrupted  # the refusal has been said, or the server has it
        if job.assignment.privacy is None:
            await self.reporter.report(job.work.run)
        # It enters the sum of this round, whenever it was prepared.
        header = replace(parcel.header, round=job.work.round, model_sha256=job.assignment.model_sha256)
        policy = await asyncio.to_thread(load, Policy, self.sums.home.policy)
        dp_sgd_task = job.assignment.task if job.assignment.privacy else None
        limits = policy.for_updates(step.state.descriptor.mode, dp_sgd_task=dp_sgd_task)
        summed = replace(parcel, header=replace(header, allows_repeats=limits.repeats == "always"))
        if step.words is None:
            return summed.to_shared(self.sums.attachment_path(step.state, step.reply), step.reply)
        return summed.to_masked(step.words.data.cast("B"), step.reply)


async def upload_sum_shares(connect: Connect, parcel: UploadPayload) -> None:
    """Bring this site's shares of sums to the server, however often the connection breaks.

    Raises:
        FoedusError: another attempt would fare no better.
    """
    backoff = Backoff()
    while True:
        try:
            receipt = await upload(connect, parcel, lambda _: None)
            break
        except FoedusError as error:
            if not is_retryable(error):
                raise
            log_event(log, "upload_interrupted", round=parcel.header.round, reason=str(error))
            await asyncio.sleep(backoff.next_seconds())
    log_event(log, "sums_delivered", round=parcel.header.round, accepted=receipt.accepted, reason=receipt.reason)
