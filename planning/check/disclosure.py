"""The information about updates that a round discloses to each party, and the refusals that this causes."""

from __future__ import annotations

from ...algorithms.private_training.interface import PrivateTraining
from ...algorithms.private_training.selection import select_private_training
from ...plan import Gossip
from ...privacy.committee.limits import describe_opened
from ...privacy.committee.upload_limits import RoundShape, UploadLimits
from ...privacy.secagg.parameters.descriptor import SessionDescriptor
from ..notices.secagg import describe_sum
from ..outline import RoundOutline
from ..requirements import STRICT_REQUIREMENTS
from ..review import review_as_strict_site

_MODELS = "every global model"


def describe_disclosure(outline: RoundOutline) -> dict[str, str]:
    """Return what each party learns about the updates, by party."""
    plan, session = outline.plan, outline.session
    if not plan.trains:
        return {"server": "the sites' metrics, but no update", "sites": "the model"}
    if plan.gossip is not None:
        return _describe_gossip(plan.gossip, select_private_training(plan))
    if session is not None:
        return _describe_session(session)
    if plan.split is not None:
        sent = "gradients, which can reveal inputs and labels" if plan.split.head else "labels, and can infer inputs"
        return {
            "server and split worker": f"every site's update, activations and {sent}",
            "sites": "their layers of every global model, the other layers' outputs and gradients, and the final model",
        }
    if plan.protection == "none":
        return {"server": "every site's update", "sites": _MODELS}
    if plan.mode.hides_model:
        return {
            "server": "the initial model, but no update and no trained model",
            "sites and submitter": f"{_MODELS} and the total number of examples; they hold the key",
            "server with one key holder": "every site's update",
        }
    opened = describe_opened(plan.aggregator)
    distances = opened and f", {opened}"
    return {
        "server": f"the result of {plan.aggregator.name}, each tensor's range{distances}",
        "sites": f"{_MODELS} and each tensor's range",
        "one member": f"what sites learn{distances}",
        "two colluding members": "every site's update (substitutes count as members, and so may the server)",
    }


def _describe_session(session: SessionDescriptor) -> dict[str, str]:
    colluding = f"server with {session.colluders} colluding site{'' if session.colluders == 1 else 's'}"
    visible = describe_sum(session.needed_survivors)
    learns = {"server": f"of the updates, {visible}", "sites": _MODELS}
    if session.fixed_point is not None:  # the model's size may be unknown here
        learns["server"] += "; for all but small models, each tensor's range over all sites"
    if not session.has_equal_weights:
        learns["server"] += (
            "; example weights can reveal more, so the run uses equal weights if a site requires secure aggregation "
            "and neither consents nor trains with DP-SGD"
        )
    if session.colluders:
        learns[colluding] = f"the same, for at least {session.honest_survivors} other sites"
    return learns


def _describe_gossip(gossip: Gossip, method: PrivateTraining) -> dict[str, str]:
    masked = gossip.mixing == "masked"
    learns = {"server": "who sends to whom, but no trained model"}
    if method.measuring_rounds:
        learns["server"] += "; each site's differentially private statistics of its gradients, without masks"
    if method.training.measured_columns:
        learns["server"] += "; each site's noisy histograms of its columns, without masks"
    if gossip.topology == "leader":
        return learns | {"leader": "every site's model in the rounds that it leads", "sites": _MODELS}
    learns["neighbours"] = "the mean of their group's models" if masked else "the site's model in every round"
    if gossip.unites:
        learns["leader of the final merge"] = "every group's mean" if masked else "every site's final model"
    return learns


def count_strict_uploads(outline: RoundOutline) -> int | None:
    """Return the uploads that a committee round needs for a strict site, or None if it tolerates as many dropouts."""
    plan, epsilon = outline.plan, None
    if plan.protection != "committee" or review_as_strict_site(plan, outline.num_sites):
        return None
    if plan.example_privacy is not None:
        epsilon = plan.example_privacy.target_epsilon
    shape = RoundShape(plan.aggregator, outline.quorum, outline.num_invited, outline.num_sites)
    needed = shape.count_needed(STRICT_REQUIREMENTS.choose_upload_limits(shape, None, lambda: epsilon))
    return None if needed == shape.count_needed(UploadLimits()) else needed
