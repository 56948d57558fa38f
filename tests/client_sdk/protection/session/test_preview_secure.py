"""``foedus site preview`` in each secure aggregation mode.

The preview runs the real protocol against simulated sites and rejects the same plans as a real round.
"""

from __future__ import annotations

import hashlib
import json

import numpy as np
import pytest
from foedus.client_sdk.diagnostics.preview import preview
from foedus.errors import ConfigError, PolicyRefused
from foedus.extensions.frozen_modes.client import share_update
from foedus.extensions.frozen_modes.protocol import share_sizes as share_terms
from foedus.extensions.frozen_modes.protocol.share_messages import detach_shares
from foedus.privacy.secagg.client import masking
from foedus.privacy.secagg.crypto.padding import PADDING_VALUES
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage
from foedus.privacy.secagg.protocol.messages import Shares

TASK = """
import numpy as np
from foedus.client_sdk.tasks.array_task import ArrayTask

def train(arrays, job):
    return {"w": arrays["w"] + 1}, 10, {"loss": 0.5}

toy = ArrayTask(name="toy", initial=lambda seed: {"w": np.zeros(9, np.float32)}, train=train, evaluate=None)
"""
PLAN = """
name = "toy"
task = "toy"
rounds = 1
protection = "{protection}"
[training]
steps = 1
[evaluation]
every = 0
[cohort]
minimum = {num_sites}
quorum = {num_sites}
[aggregator]
{aggregator}
[secure]
{secure}
"""
MASKED = {"protection": "masks", "num_sites": 5, "aggregator": "", "secure": ""}
NOISY = MASKED | {"secure": 'noise = "skellam"\nnoise_multiplier = 1.0'}
IN_GROUPS = {
    "protection": "groups",
    "num_sites": 15,
    "aggregator": 'name = "trimmed-mean"\nf = 1',
    "secure": "colluders = 2",
}
SKETCHED = {"protection": "sketch", "num_sites": 10, "aggregator": 'name = "multi-krum"\nf = 1', "secure": ""}
SHARED = {
    "protection": "shares",
    "num_sites": 10,
    "aggregator": 'name = "geometric-median"\nf = 1',
    "secure": "",
}
BULYAN = {
    "protection": "shares",
    "num_sites": 20,
    "aggregator": 'name = "bulyan"\nf = 1',
    "secure": "colluders = 2",
}
BULYAN_ALLOWED = "secure = { colluding_percent = 10, colluding_percent_in_groups = 10, regrouping = true }\n"

SUM = ["keys", "shares", "masked", "ack", "unmask"]
PRODUCTS = ["products", "ack", "sum"]


@pytest.fixture
def home(tmp_path):
    (tmp_path / "toy.py").write_text(TASK)
    (tmp_path / "policy.toml").write_text("secure = { colluding_percent_in_groups = 13, unequal_weights = true }\n")
    (tmp_path / "site.toml").write_text(
        'name = "berlin"\nfederation = "hearts"\nserver = "h:1"\n[tasks.toy]\nentry = "toy.py:toy"\n'
    )
    return tmp_path


def previewed(home, wanted):
    path = home / "plan.toml"
    path.write_text(PLAN.format(**wanted))
    shown = preview(home, "toy", home / "out", model=None, plan=path)
    assert json.loads((home / "out" / "update.json").read_text())["secure"] == shown["secure"]
    return shown, (home / "out" / "update.bin").read_bytes()


@pytest.mark.sample("wanted0-messages0-34")
@pytest.mark.parametrize(
    ("wanted", "messages", "num_values"),
    [
        (MASKED, SUM, 2 * 9 + 16),  # 64-bit words and the trailer
        (NOISY, SUM, 9),
        (IN_GROUPS, SUM, 2 * 9 + 16),
        (IN_GROUPS | {"secure": 'colluders = 2\nnoise = "discrete-gaussian"\nnoise_multiplier = 1.0'}, SUM, 9),
        (SKETCHED, ["keys", "shares", "masked", "deal", "agree", *PRODUCTS], 9 + PADDING_VALUES),
        (
            SKETCHED | {"secure": "strict = true"},
            ["keys", "shares", "masked", "deal", "agree", "confirm", *PRODUCTS],
            9 + PADDING_VALUES,
        ),
        (SHARED, ["keys", "masked", "agree", "confirm", *PRODUCTS], None),
    ],
)
def test_all_that_this_site_says_is_shown_as_it_would_be_sent(home, wanted, messages, num_values):
    shown, words = previewed(home, wanted)
    assert [said["message"] for said in shown["secure"]] == messages
    sent = {said["message"]: bytes.fromhex(said["hex"]) for said in shown["secure"]}
    signed = {name: detach_shares(data)[0] for name, data in sent.items()}
    assert {name: message.kind.label for name, message in signed.items()} == {name: name for name in messages}
    assert len({message.sender for message in signed.values()}) == 1
    assert len({message.sid for message in signed.values()}) == 1
    assert all(said["num_bytes"] == len(sent[said["message"]]) and said["holds"] for said in shown["secure"])
    assert signed["masked"].body == hashlib.sha256(words).digest()
    upload = shown["upload"]
    assert (upload["sha256"], upload["num_bytes"]) == (hashlib.sha256(words).hexdigest(), len(words))
    assert upload["masked"] == sent["masked"].hex()
    assert (upload["num_examples"], upload["num_steps"], upload["metrics"]) == (0, 0, {})
    if num_values is not None:
        assert len(words) == 4 * num_values


def test_an_asynchronous_plan_is_shown_by_one_of_its_sums(home):
    wanted = MASKED | {"protection": 'masks"\ncoordinator = "asynchronous', "secure": "[buffer]\nsize = 6"}
    (home / "policy.toml").write_text('protections = ["masks"]\n')
    with pytest.raises(PolicyRefused, match=r"does not allow secure\.mixed_models"):
        previewed(home, wanted)
    (home / "policy.toml").write_text("")
    shown, _ = previewed(home, wanted)
    assert [said["message"] for said in shown["secure"]] == SUM
    assert set(shown["ready"]) == {"work", "model_sha256"}
    assert len(Shares.from_bytes(SignedMessage.from_bytes(bytes.fromhex(shown["secure"][1]["hex"])).body).sealed) == 5


@pytest.mark.sample("wanted0")
@pytest.mark.parametrize("wanted", [MASKED, NOISY, IN_GROUPS, SKETCHED])
def test_under_the_masks_is_this_update(home, wanted, monkeypatch):
    _, words = previewed(home, wanted)
    _, again = previewed(home, wanted)
    assert words != again
    monkeypatch.setattr(masking, "apply_session_masks", lambda *_, **__: None)  # no mask is put on
    _, bare = previewed(home, wanted | {"secure": f"{wanted['secure']}\nscale = 1024"})
    words_D = np.frombuffer(bare, "<i4")
    if wanted is SKETCHED:
        words_D = words_D[:-PADDING_VALUES]
    if wanted is NOISY:  # of deviation 10 * 1024 / 2
        assert 0 < np.abs(words_D - 1024).max() < 8 * 5120
    elif wanted is MASKED:
        assert words_D[:10].tolist() == [1024] * 9 + [1]  # the site is strict, so its 10 examples weigh 1
    else:
        assert words_D.tolist() == [1024] * 9 + ([1] + [0] * 15 if wanted is IN_GROUPS else [])


def test_in_the_shares_is_this_update(home, monkeypatch):
    shared = []

    def noted(session, update_D, seed):
        shared.append(update_D.tolist())
        return masking.encode_input(session, update_D, seed)

    monkeypatch.setattr(share_update, "encode_input", noted)
    previewed(home, SHARED)
    assert shared == [[1.0] * 9] + [[0.0] * 9] * 9


def test_of_groups_this_sites_own_is_played_through(home):
    shown, _ = previewed(home, IN_GROUPS)
    dealt = Shares.from_bytes(detach_shares(bytes.fromhex(shown["secure"][1]["hex"]))[0].body)
    assert len(dealt.sealed) == 4


def test_an_update_in_shares_has_a_box_for_every_other_site(home):
    shown, words = previewed(home, SHARED)
    deal, boxes = detach_shares(words)
    assert (deal.kind, len(boxes)) == (Kind.DEAL, 9)
    assert shown["holds"] == "this site's update, in shares encrypted for each other site; the server cannot read them"


def test_what_a_sum_with_noise_costs_is_said(home):
    """As the Gaussian mechanism does, whose ε is 5.22 at δ = 1e-6 with the noise of one clip norm."""
    assert 5.2 < previewed(home, NOISY)[0]["epsilon"] < 5.3
    assert previewed(home, MASKED)[0]["epsilon"] is None


def test_what_the_words_hold_is_said(home):
    assert previewed(home, NOISY)[0]["holds"].startswith("this site's update and skellam noise, masked")
    assert previewed(home, MASKED)[0]["holds"].startswith(
        "this site's update (the run falls back to equal weights) and whether it was clipped or capped,"
    )
    for wanted, what in ((SKETCHED, "sketches"), (SHARED, "updates")):
        holds = {said["message"]: said["holds"] for said in previewed(home, wanted)[0]["secure"]}
        assert f"inner products of the {what}" in holds["products"]
        assert f"the sum of the selected {what}" in holds["sum"]
        assert "sites selected" in holds["ack"]
    clear = MASKED | {"protection": "none"}
    assert "the server sees it" in previewed(home, clear)[0]["holds"]


@pytest.mark.slow
def test_what_is_summed_in_groups_of_those_selected_is_said(home):
    (home / "policy.toml").write_text(BULYAN_ALLOWED)
    shown, _ = previewed(home, BULYAN)
    holds = {said["message"]: said["holds"] for said in shown["secure"]}
    assert holds["sum"] == "for each group of 5 or more sites, a share of the sum of the selected updates"
    assert (
        holds["ack"]
        == "the digest of the list of sites selected, which fixes the groups, so that only one sum can be unmasked"
    )


@pytest.mark.parametrize(
    ("policy", "wanted", "told"),
    [
        ('protections = ["masks"]', SKETCHED, "the run's protection is sketch, but the site's policy allows masks"),
        (
            'protections = ["masks"]',
            MASKED | {"protection": "none"},
            "the run's protection is none, but the site's policy allows masks",
        ),
        ("smallest_cohort = 11", SKETCHED, "the round has 10 sites, but the site's smallest_cohort is 11"),
        ("[secure]\nmin_noise_multiplier = 2.0", NOISY, "the noise multiplier is 1, this site expects at least 2"),
        ("[secure]\nmin_noise_multiplier = 0.5", SHARED, "the noise multiplier is 0, this site expects at least 0.5"),
        ("[secure]\ncolluding_percent = 40", SKETCHED, "tolerates 2 colluding sites, this site expects 4 of 10"),
        (
            "[secure]\nlargest_clip_norm = 5",
            SHARED,
            "the clip norm 10 is outside this site's allowed range, 1e-06 to 5",
        ),
        (
            "[secure]\nmin_sites = 7\ncolluding_percent_in_groups = 13",
            IN_GROUPS,
            "groups of 5 from 15 sites, this site expects groups of at least 7",
        ),
        (
            "[secure]\ncolluding_percent_in_groups = 13",
            IN_GROUPS | {"secure": 'regroup = "round"\ncolluders = 2'},
            "this site does not allow groups that change from round to round",
        ),
        ("", IN_GROUPS, "tolerates 2 colluding sites, this site expects 3 of 15"),
        ("", BULYAN, "tolerates 2 colluding sites, this site expects 4 of 20"),
        (
            f'protections = ["shares"]\n{BULYAN_ALLOWED}',
            BULYAN,
            "sum of each group of sites, which this site does not allow",
        ),
        (BULYAN_ALLOWED.replace("true", "false"), BULYAN, "does not allow groups that change from round to round"),
    ],
)
def test_what_the_policy_forbids_is_refused_here_too(home, policy, wanted, told):
    (home / "policy.toml").write_text(f"{policy}\n")
    with pytest.raises(PolicyRefused, match=told):
        previewed(home, wanted)
    assert not (home / "out").exists()


@pytest.mark.parametrize(
    ("wanted", "told"),
    [
        (SKETCHED | {"secure": NOISY["secure"]}, "needs a masked sum"),
        (MASKED | {"aggregator": SKETCHED["aggregator"]}, "needs a comparison of individual updates"),
        (IN_GROUPS | {"num_sites": 5, "secure": "group_size = 6"}, "5 sites are fewer than one group of 6"),
        (SHARED | {"secure": "packing = 5"}, "with secure.packing = 5"),
        (NOISY | {"aggregator": 'weighting = "examples"'}, "without noise: remove aggregator.weighting"),
    ],
)
def test_preview_rejects_invalid_plan(home, wanted, told):
    with pytest.raises(ConfigError, match=told):
        previewed(home, wanted)


def test_what_travels_apart_is_played_through_as_well(home, monkeypatch):
    in_messages, _ = previewed(home, SHARED)
    monkeypatch.setattr(share_terms, "MESSAGE_BYTES", 0)
    before = sorted(home.iterdir())
    shown, words = previewed(home, SHARED)
    deal, boxes = detach_shares(words)
    assert (deal.kind, len(boxes)) == (Kind.DEAL, 9)
    assert sorted(home.iterdir()) == before  # nothing is left of what the other sites dealt
    names = [message["message"] for message in in_messages["secure"]]
    assert [message["message"] for message in shown["secure"]] == names
    assert shown["secure"][-1]["num_bytes"] == in_messages["secure"][-1]["num_bytes"] + 32 - 8 * 133  # of the shares
