"""What a site sends to others in a round of a gossip run, made by the functions that make it, and sent to nobody."""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...aggregators.gossip.mixing import create_gossip_method
from ...aggregators.gossip.state import GossipState
from ...core.clock import SystemClock
from ...modelfile import model_sha256
from ...plan import Gossip
from ...privacy.peers.clique_masks import derive_clique_masks
from ...privacy.peers.envelopes import ExchangeId, encrypt_file, sign_header
from ...privacy.peers.records import PeerRecord, sign_peer_record
from ...privacy.secagg.crypto.keys import generate_secret, public_key
from ...protos.messages import Delivery, Evaluation, ParcelTaken, Phase, Work
from ..config import SiteConfig
from ..gossip.arrays import write_arrays
from ..gossip.merge_rules import FullModel
from ..gossip.model_store import flatten_model
from ..home import SiteHome
from ..peers.identity import PeerIdentity
from ..task import LocalResult

NEIGHBOURS: Final = "neighbour-1", "neighbour-2"  # stand for the sites that a server would name


def preview_exchange(
    home: SiteHome, config: SiteConfig, settings: Gossip, trained: LocalResult, run: str, path: Path
) -> tuple[bytes, dict[str, Any]]:
    """Write the file that a neighbour would open.

    Args:
        home, config: of this site.
        settings: of the plan.
        trained: the model that leaves, in the first round of a ``run``.
        path: where the file goes.

    Returns:
        this site's card; and with what label the file is sent, sealed, and what the server is told of it, by kind.

    Raises:
        ConfigError: this site has no key to sign with.
    """
    signer, private = PeerIdentity(home, SystemClock()).signer(), generate_secret()
    address = (config.peers.address or config.peers.listen) if config.peers else ""
    me = _card(signer, config, PeerRecord(config.name, 1, address, b"", public_key(private)))
    others = [
        _card(Ed25519PrivateKey.generate(), config, PeerRecord(name, 1, "", b"", public_key(generate_secret())))
        for name in NEIGHBOURS
    ]
    exchange, state = ExchangeId(run, 1), GossipState(flatten_model(trained.model))
    if settings.topology == "leader":
        arrays = FullModel(state.whole, trained.model.counters_C, trained.num_examples).to_arrays()
    else:
        masks = derive_clique_masks(exchange, me, private, [me, *others]) if settings.mixing == "masked" else None
        arrays = create_gossip_method(settings, masks).outgoing(state, others[0].site).arrays()
    write_arrays(path, arrays, {"head": ""})
    with path.open("rb") as file:
        size = path.stat().st_size
        label = encrypt_file(file, size, lambda _: None, exchange=exchange, sender=me, receiver=others[0])
    work, sha256 = Work(run, 1, Phase.TRAIN), label.sha256.hex()
    return me.to_bytes(), {
        "label": _readable(asdict(sign_header(signer, label))),
        "trained": asdict(
            Evaluation(work, model_sha256(trained.model), trained.num_examples, dict(trained.metrics), attempt=1)
        ),
        "delivery": asdict(Delivery(work, 1, others[0].site, config.name, sha256)),
        "parcel_taken": asdict(ParcelTaken(label.sealed_sha256.hex())),
    }


def describe_peer_message(settings: Gossip) -> str:
    """What is in a parcel and who sees it, in one sentence."""
    if settings.mixing == "masked":
        return "this site's model under masks: the sites of its group learn their mean, and nobody the model"
    seen = "each neighbour sees it"
    if settings.topology in ("leader", "cyclic"):
        seen = "the site that merges the models sees it" if settings.topology == "leader" else "the next site sees it"
    elif settings.unites:
        seen += ", and in the end the site that merges the models of all"
    part = ""
    if settings.mixing == "choco":
        part = f", whole at first, and then the {settings.compression:.0%} of its values that have changed most"
    return f"this site's model as it has trained it{part}: {seen}"


def _card(signer: Ed25519PrivateKey, config: SiteConfig, card: PeerRecord) -> PeerRecord:
    return sign_peer_record(
        signer, config.federation, replace(card, signing_key=signer.public_key().public_bytes_raw())
    )


def _readable(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _readable(one) for key, one in value.items()}
    return value.hex() if isinstance(value, bytes) else value
