"""The information about updates that a round discloses to each party, and the refusals that this causes."""

from __future__ import annotations

from dataclasses import replace

from ...plan import Gossip
from ...privacy.committee.limits import describe_opened
from ...privacy.committee.upload_limits import STRICT_UPLOAD_LIMITS, RoundShape, UploadLimits
from ...privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ..notices.secagg import VISIBLE_TO_SERVER
from ..outline import STRICT_LIMITS, RoundOutline, find_refusal

DP_SGD_EPSILON = 10.0  # default of committee.dp_sgd_epsilon in a site's policy
_MODELS = "every global model"


def describe_disclosure(outline: RoundOutline) -> dict[str, str]:
    """Return what each party learns about the updates, by party."""
    plan, session = outline.plan, outline.session
    if plan.gossip is not None:
        return _describe_gossip(plan.gossip)
    if session is not None:
        return _describe_session(plan.protection, session)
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


def _describe_session(protection: str, session: SessionDescriptor) -> dict[str, str]:
    colluding = f"server with {session.colluders} colluding site{'' if session.colluders == 1 else 's'}"
    visible = VISIBLE_TO_SERVER[protection].format(n=session.needed_survivors)
    learns = {"server": f"of the updates, {visible}", "sites": _MODELS}
    if session.mode is Mode.MASKS and session.fixed_point is not None:  # the model's size may be unknown here
        learns["server"] += "; for all but small models, each tensor's range over all sites"
    if not session.has_equal_weights:
        learns["server"] += (
            "; example weights can reveal more, so the run uses equal weights if a site requires secure aggregation "
            "and neither consents nor trains with DP-SGD"
        )
    if session.colluders and session.mode is not Mode.GROUPS:
        learns[colluding] = f"the same, for at least {session.honest_survivors} other sites"
    return learns


def _describe_gossip(gossip: Gossip) -> dict[str, str]:
    masked = gossip.mixing == "masked"
    learns = {"server": "who sends to whom, but no trained model"}
    if gossip.topology == "leader":
        return learns | {"leader": "every site's model in the rounds that it leads", "sites": _MODELS}
    learns["neighbours"] = "the mean of their group's models" if masked else "the site's model in every round"
    if gossip.unites:
        learns["leader of the final merge"] = "every group's mean" if masked else "every site's final model"
    return learns


def find_strict_refusal(outline: RoundOutline) -> str | None:
    """Return why a site that requires secure aggregation, and sets nothing else, refuses the plan, or None."""
    plan = outline.plan
    if plan.protection == "none":
        return "the plan has no secure aggregation"
    if plan.mode.hides_model:
        return 'like every site, it must first add "homomorphic" to protections in its policy'
    if plan.buffer is not None:
        return "asynchronous rounds combine updates of different models, which needs secure.mixed_models in its policy"
    if outline.session is not None:
        # If such a site refuses only the weights, the run falls back to equal ones.
        return find_refusal(outline.session, replace(STRICT_LIMITS, example_weights=True))
    shape = RoundShape(plan.aggregator, outline.quorum, outline.num_invited, outline.num_sites)
    obstacle = shape.find_obstacle(STRICT_UPLOAD_LIMITS)
    if obstacle and shape.find_obstacle(replace(STRICT_UPLOAD_LIMITS, allows_weights=True)) is None:
        obstacle += ", so it needs committee.allow_unequal_weights in its policy"
    if obstacle is None or (privacy := plan.example_privacy) is None:
        return obstacle
    if privacy.target_epsilon is not None and privacy.target_epsilon <= DP_SGD_EPSILON:
        return None
    return f"{obstacle}; DP-SGD replaces their consent only if the run's ε is at most {DP_SGD_EPSILON:g}"


def count_strict_uploads(outline: RoundOutline) -> int | None:
    """Return the uploads that a committee round needs for such a site, or None if it tolerates as many dropouts."""
    plan, privacy = outline.plan, outline.plan.example_privacy
    if plan.protection != "committee" or find_strict_refusal(outline) is not None:
        return None
    if privacy is not None and privacy.target_epsilon is not None and privacy.target_epsilon <= DP_SGD_EPSILON:
        return None
    shape = RoundShape(plan.aggregator, outline.quorum, outline.num_invited, outline.num_sites)
    needed = shape.count_needed(STRICT_UPLOAD_LIMITS)
    return None if needed == shape.count_needed(UploadLimits()) else needed
