"""Exception classes, each with its exit status and gRPC status. See docs/reference/errors.md.

A message gives the cause, the offending value and the expected one; ``hint`` gives the fix. Class names are error codes
on the wire and in stored data, so they must not change. The first paragraph of a class's docstring is its cause in the
reference, and the second is its fix.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar, Literal

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_UNREACHABLE = 3
EXIT_TIMEOUT = 4
EXIT_REFUSED = 5
EXIT_BUG = 70


Remedy = Literal["nothing", "sites", "equal-weights", "approval", "time"]


@dataclass(frozen=True, slots=True)
class Objection:
    """One reason why a site refuses a study or a job. A server acts on the fields, and only shows the texts.

    Attributes:
        rule: A stable identifier, such as "policy/protection".
        reason: What the site refuses, as one sentence for the operator.
        key: The key of ``policy.toml`` that causes it, if any.
        fix: What to change in the plan or at the site.
        remedy: What ends it without a change to the plan or the policy.
        sites_needed: For the remedy "sites", the size of a round that ends it.
        scope: With "evaluation", the site can still train.
        code: The name of the error class with which a job is refused.
    """

    rule: str
    reason: str
    key: str = ""
    fix: str = ""
    remedy: Remedy = "nothing"
    sites_needed: int = 0
    scope: Literal["study", "evaluation"] = "study"
    code: str = "SiteVeto"

    def __str__(self) -> str:
        return "; ".join(filter(None, (self.reason, self.fix)))


# Part of the reason of a failed run that cannot be resumed.
RESTART_HINT = "start a new run from a different model, since reusing this one could reveal an update"


class FoedusError(Exception):
    """Base class of all foedus errors.

    If the message gives no cause, report it with the surrounding log.

    Attributes:
        objections: For a site's refusal, its causes in fields.
        exit_status: Exit status of a command that fails with this error.
        grpc_status: Name of the ``grpc.StatusCode`` that it is sent with.
    """

    exit_status: ClassVar[int] = EXIT_FAILED
    grpc_status: ClassVar[str] = "INTERNAL"

    objections: tuple[Objection, ...] = ()
    _hint = ""

    def __init__(self, message: str, *, hint: str = "", objections: Iterable[Objection] = ()) -> None:
        super().__init__(message)
        self.hint = hint
        self.objections = tuple(objections)

    @property
    def hint(self) -> str:
        """A suggested fix, or "". A traceback shows it as a note."""
        return self._hint

    @hint.setter
    def hint(self, hint: str) -> None:
        self.__notes__ = [note for note in getattr(self, "__notes__", ()) if note != self._hint]
        self._hint = hint
        if hint:
            self.add_note(str(hint))

    @property
    def code(self) -> str:
        """The stable name under which the error is logged, sent and documented."""
        return type(self).__name__


class ConfigError(FoedusError):
    """A configuration file, plan or argument is invalid.

    Correct the named key; the hint often suggests a spelling.
    """

    exit_status = EXIT_USAGE
    grpc_status = "INVALID_ARGUMENT"
    rules: tuple[str, ...] = ()  # identifiers of the checks that refused a plan; they are not sent to a client


class CannotLearn(ConfigError):
    """DP-SGD would train the task on noise alone. The site refused before it charged its privacy ledger.

    Give the task a loss that has a gradient on one example, or repair the machine. At the site, ``foedus site doctor``
    and ``foedus task check`` name the cause and the fix.
    """


class EnrolmentError(FoedusError):
    """Joining the federation failed.

    Ask the federation administrator for a new invitation.
    """

    exit_status = EXIT_UNREACHABLE
    grpc_status = "PERMISSION_DENIED"


class TokenRefused(EnrolmentError):
    """The join token is unknown, used, expired or bound to another site.

    Request a new invitation for this name. Invitations are single-use and expire.
    """


class NotApproved(EnrolmentError):
    """The federation administrator has not approved this site yet, or has suspended or revoked it.

    Ask the federation administrator to approve the site. Joining again with the same key is safe.
    """


class CertificateExpired(EnrolmentError):
    """The caller's certificate has expired, or the machine's clock is wrong.

    Have the federation administrator approve the renewal with ``foedus server sites approve``. If the message
    names the clock, correct it.
    """

    grpc_status = "UNAUTHENTICATED"


class ConnectionFailed(FoedusError):
    """No usable connection to the server.

    Check the address, network and proxy. Sites retry automatically.
    """

    exit_status = EXIT_UNREACHABLE
    grpc_status = "UNAVAILABLE"


class ServerUnreachable(ConnectionFailed):
    """The server did not respond at its address.

    Check the address, the firewall and that the server is running. Sites retry automatically.
    """


class PeerUntrusted(ConnectionFailed):
    """The peer's certificate was not issued by this federation's authority.

    Do not continue. Verify the authority's fingerprint with the federation administrator out of band, and exempt the
    connection from TLS inspection.
    """

    grpc_status = "UNAUTHENTICATED"


class VersionMismatch(ConnectionFailed):
    """The server does not have a method that was called.

    Check the address, and that both sides run the same minor version of foedus.
    """

    grpc_status = "FAILED_PRECONDITION"


class UpgradeRequired(ConnectionFailed):
    """Two parties run different minor versions of foedus.

    Upgrade the one that the message names. A site waits for that, and keeps renewing its certificate.
    """

    grpc_status = "UNAVAILABLE"


class AttestationRequired(ConnectionFailed):
    """The federation requires attestation, and the call has no valid attestation token.

    None at a running site, which attests again and repeats the call.
    """


class AttestationFailed(FoedusError):
    """The site's TPM produced no quote, or the server refused it.

    The message names the certificate, PCR or code that is at fault. Check the fix with ``foedus site doctor``.
    """

    exit_status = EXIT_REFUSED
    grpc_status = "PERMISSION_DENIED"


class AccessDenied(FoedusError):
    """The caller's role does not allow this call.

    The message names the role that is needed. A site can access only its own work.
    """

    exit_status = EXIT_REFUSED
    grpc_status = "PERMISSION_DENIED"


class NotFound(FoedusError):
    """The run, site, model or file does not exist, or the caller may not access it.

    Check the name with ``foedus run ls`` or ``foedus server sites ls``.
    """

    exit_status = EXIT_USAGE
    grpc_status = "NOT_FOUND"


class ProtocolError(FoedusError):
    """A message violates the protocol.

    Use the same version on both sides. If the error persists, report a bug.
    """

    grpc_status = "INVALID_ARGUMENT"


class StaleRound(ProtocolError):
    """The message belongs to a round that is over or was never opened for this site.

    None. The site waits for the next round.
    """

    grpc_status = "FAILED_PRECONDITION"


class LayoutMismatch(ProtocolError):
    """Tensor names, shapes or dtypes differ from the run's layout.

    Make the task build the run's model. The message names the first tensor that differs.
    """


class MessageTooLarge(ProtocolError):
    """A declared or actual size exceeds its limit.

    Raise the named limit or use a smaller model.
    """

    grpc_status = "RESOURCE_EXHAUSTED"


class CorruptTransfer(ProtocolError):
    """The received data does not match its checksum.

    The transfer is retried. If the error recurs, check the proxy, memory and disk.
    """

    grpc_status = "DATA_LOSS"


class InvalidUpdate(ProtocolError):
    """An update has invalid values or an invalid weight.

    Check the site for a diverging loss or a high learning rate. The round continues without it.
    """


class RateLimited(FoedusError):
    """The caller exceeded its rate limit.

    Retry later, or raise ``limits.calls_per_second``.
    """

    exit_status = EXIT_REFUSED
    grpc_status = "RESOURCE_EXHAUSTED"


class RoundFailed(FoedusError):
    """A round failed; the global model is unchanged.

    See ``foedus run show``. A missed quorum is retried, and ``foedus run resume`` continues a failed run.
    """

    grpc_status = "ABORTED"


class QuorumNotMet(RoundFailed):
    """Fewer updates than the quorum arrived before the deadline.

    Check absent and late sites, extend the deadline or lower the quorum.
    """


class TooFewSites(RoundFailed):
    """Fewer sites than the plan's minimum are connected and able to train.

    Start more sites, or lower ``cohort.minimum``.
    """


class TooFewExamples(RoundFailed):
    """All accepted updates report zero examples, so their weighted mean is undefined.

    Check whether the sites' datasets are empty.
    """


class TooFewUpdates(RoundFailed):
    """The aggregation rule needs more updates to tolerate f Byzantine sites.

    Raise ``cohort.quorum`` or lower ``aggregator.f``.
    """


class SecureSumFailed(RoundFailed):
    """Secure aggregation was aborted; the server may already have learnt the sum.

    Look up the abort code on the troubleshooting page.

    Attributes:
        reason: the abort code, such as "too-few"; "" where it was not passed on.
        blamed: the ids of the sites at fault, if any are known.
    """

    def __init__(
        self,
        message: str,
        *,
        reason: str = "",
        blamed: tuple[bytes, ...] = (),
        hint: str = "",
        objections: Iterable[Objection] = (),
    ) -> None:
        super().__init__(message, hint=hint, objections=objections)
        self.reason = reason
        self.blamed = blamed


class TaskFailed(FoedusError):
    """The task's code raised an exception, crashed, ran out of memory or hung at a site.

    Read the traceback in the site's log, and fix the task's code or data.
    """


class AnalysisFailed(FoedusError):
    """The data do not support a statistical result, for example because of separation or collinearity.

    Change the analysis as the message suggests.
    """


class BaseUnavailable(FoedusError):
    """A frozen tensor that the model names by digest is neither stored nor built by the task.

    Make the task load the same pretrained weights as the initial model, or submit a whole model.
    """

    grpc_status = "FAILED_PRECONDITION"


class RunStateError(FoedusError):
    """The run's state does not allow the requested change.

    Check the state with ``foedus run show``.
    """

    exit_status = EXIT_USAGE
    grpc_status = "FAILED_PRECONDITION"


class PolicyRefused(FoedusError):
    """A site's own policy forbids the request.

    Contact the site's administrator.
    """

    exit_status = EXIT_REFUSED
    grpc_status = "PERMISSION_DENIED"


class BudgetExhausted(PolicyRefused):
    """The site has used up its round limit or privacy budget.

    Ask the site to raise its budget, or continue without it.
    """


class SiteVeto(PolicyRefused):
    """The site's policy does not allow this task, hour, cohort or code.

    Ask the site's administrator about the named policy setting.
    """


class StoreError(FoedusError):
    """A storage operation failed at the server or a site.

    Check the disk and the permissions of the home directory; the run resumes after a restart.
    """


class SchemaTooNew(StoreError):
    """The database was written by a newer foedus.

    Reinstall the newer version, or restore the backup from before the upgrade.
    """

    exit_status = EXIT_USAGE


class DiskFull(StoreError):
    """The disk is full; no partial data was kept.

    Free disk space; the run then resumes.
    """

    grpc_status = "RESOURCE_EXHAUSTED"


class Corrupt(StoreError):
    """A stored file is damaged or does not match its checksum.

    Restore the file from a backup and check the disk.
    """


class DatabaseUnavailable(StoreError):
    """The server cannot reach its database, or has lost the connection. The open store is no longer usable.

    Check the database and its URL. A server on PostgreSQL waits for it and resumes; one on SQLite must be restarted.
    """

    grpc_status = "UNAVAILABLE"


class StorageUnavailable(StoreError):
    """The object store cannot be reached, or fails its requests.

    Check the store and the ``endpoint`` of the storage URL. A running server waits and retries.
    """

    grpc_status = "UNAVAILABLE"


class DatabaseInUse(StoreError):
    """Another process is writing to the server's PostgreSQL database.

    Stop both servers, or wait for the other command to finish.
    """


class SiteStateLost(FoedusError):
    """A site no longer has the state of its last counted update, and the run's algorithm cannot do without it.

    Restore the ``state`` folder of the site's home, or start a new run from the last model.
    """

    grpc_status = "FAILED_PRECONDITION"


class Draining(FoedusError):
    """The server is shutting down and takes no new work.

    Wait for the server to restart. Sites retry automatically.
    """

    exit_status = EXIT_UNREACHABLE
    grpc_status = "UNAVAILABLE"


class ExportFailed(FoedusError):
    """A CSV file, TensorBoard folder or MLflow store could not be written. The run is not affected.

    Fix the cause that the message names, and repeat ``foedus run export``.
    """


class Deadlock(FoedusError):
    """A simulation cannot continue because all participants are waiting for each other.

    Let simulated sites reconnect, or require fewer of them.
    """


def error_classes() -> dict[str, type[FoedusError]]:
    """Return all error classes by error code."""
    found: dict[str, type[FoedusError]] = {}
    pending = [FoedusError]
    while pending:
        error = pending.pop()
        found[error.__name__] = error
        pending.extend(error.__subclasses__())
    return found
