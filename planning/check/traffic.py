"""Estimates of the bytes that one round moves, without TLS, control messages or retries."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from ...aggregators.gossip.topology import build_graph
from ...algorithms.compression.downloads import max_patch_bytes
from ...algorithms.compression.uploads import UpdateCompressor, shrink_layout
from ...algorithms.extras import build_update_layout, list_downloads
from ...core import extensions
from ...models.modelfile import round_bytes
from ...models.structure import count_group_values
from ...plan import AGREEMENT, Gossip
from ...privacy.committee.network import TYPICAL_LINK, SiteLink
from ...privacy.committee.protocol.descriptor import tensor_sizes
from ...privacy.committee.protocol.traffic import Traffic, estimate_traffic
from ...privacy.committee.roster import NUM_MEMBERS
from ...privacy.secagg.parameters.descriptor import SessionDescriptor
from ...protos.messages import Phase, Work
from ..assignments import plan_assignment
from ..noise_step import averages_rounding, find_noise_step
from ..outline import RoundOutline


@dataclass(frozen=True, slots=True)
class RoundTraffic:
    """Bytes per round.

    Attributes:
        site_sends: Sent by one site; under gossip, by the busiest.
        site_receives: Received by that site, including the model or the patch from the previous one.
        server_total: Received plus sent by the server, if it relays all messages between sites.
        member_sends: Sent by the busiest committee member, in addition to its traffic as a site.
        member_receives: Received by a committee member, likewise.
    """

    site_sends: int
    site_receives: int
    server_total: int
    member_sends: int = 0
    member_receives: int = 0


def estimate_round_traffic(outline: RoundOutline, link: SiteLink = TYPICAL_LINK) -> RoundTraffic:
    """Return the traffic of a round in which every invited site takes part. A committee's depends on ``link``."""
    plan, layout, n = outline.plan, outline.layout, outline.num_invited
    if not plan.trains:
        return RoundTraffic(0, round_bytes(layout), n * round_bytes(layout))
    if plan.gossip is not None:
        return _estimate_gossip(plan.gossip, n, layout.update_bytes)
    if plan.mode.hides_model:
        upload, download = (
            extensions.homomorphic.count_upload_bytes(layout),
            extensions.homomorphic.count_model_bytes(layout, n),
        )
        return RoundTraffic(upload, download, n * (upload + download))
    model, compressor = round_bytes(layout), UpdateCompressor.for_plan(plan)
    if plan.download_compression is not None:
        model = min(model, max_patch_bytes(plan.download_compression, layout))
    model += sum(4 * extra.size for extra in list_downloads(plan.algorithm, layout))
    sent = build_update_layout(plan.algorithm, layout)
    if plan.protection == "committee":
        found = estimate_committee_traffic(outline, link)
        sends, receives = found.member_sent + found.member_output, found.member_sent + found.member_download
        total = n * (found.site_upload + model) + NUM_MEMBERS * (sends + receives)
        return RoundTraffic(found.site_upload, model, total, sends, receives)
    plain = sent.update_bytes if compressor is None else compressor.max_bytes(sent)
    sends = plain if outline.session is None else _count_masked_bytes(outline.session)
    return RoundTraffic(sends, model, n * (sends + model))


def estimate_committee_traffic(outline: RoundOutline, link: SiteLink) -> Traffic:
    """Return the details of a committee's round."""
    plan = outline.plan
    sent = shrink_layout(build_update_layout(plan.algorithm, outline.layout), plan.upload_compression)
    trainable, buffers = tensor_sizes(sent, plan.aggregator)
    groups = count_group_values(outline.layout) if plan.aggregator.name == AGREEMENT else ()
    noise_step = find_noise_step(plan_assignment(plan, Work("", plan.rounds, Phase.TRAIN)))
    if not averages_rounding(plan.aggregator, outline.quorum):
        noise_step = None
    sizes = sum(trainable), sum(buffers), len(trainable) + len(buffers)
    return estimate_traffic(
        plan.aggregator, outline.num_invited, *sizes, groups=groups, link=link, has_noise_step=noise_step is not None
    )


def _count_masked_bytes(session: SessionDescriptor) -> int:
    """Return the size of a site's masked upload."""
    if (narrow := session.narrow) is not None:
        ranges = (0,) * len(narrow.tensor_sizes)
        return session.count_words(ranges) * session.ring.word_bytes + narrow.vote_bytes
    return session.num_words * session.ring.word_bytes


def _estimate_gossip(gossip: Gossip, num_sites: int, update_bytes: int) -> RoundTraffic:
    per_message = {"choco": gossip.compression + 1 / 32, "masked": 2}.get(gossip.mixing, 1) * update_bytes
    if gossip.topology == "leader":
        busiest, total = num_sites - 1, 2 * (num_sites - 1)
    elif gossip.topology == "cyclic":
        busiest = total = min(1, num_sites - 1)
    elif gossip.topology == "full":
        busiest, total = num_sites - 1, num_sites * (num_sites - 1)
    else:
        names = {name for edge in gossip.edges for name in edge} or set(map(str, range(num_sites)))
        graph = build_graph(gossip, names, seed=0, round=1)
        busiest, total = max(Counter(sender for sender, _ in graph).values(), default=0), len(graph)
    return RoundTraffic(round(busiest * per_message), round(busiest * per_message), round(2 * total * per_message))
