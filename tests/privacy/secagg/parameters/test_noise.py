"""Distributed DP in full sessions: noise has the agreed scale, derives from the stored seed and is validated."""

from __future__ import annotations

import ast
import math
from dataclasses import replace
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
from foedus.errors import ConfigError, InvalidUpdate, SecureSumFailed
from foedus.privacy.events import DiscreteGaussianSum, NoiselessRelease, SkellamSum
from foedus.privacy.mechanisms import discrete as inverse
from foedus.privacy.secagg.abort import AbortCode, Rejection
from foedus.privacy.secagg.client import masking
from foedus.privacy.secagg.client.dp_events import get_incurred_event, make_example_event, make_site_event
from foedus.privacy.secagg.client.masking import encode_input, mask
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.client.state import Stage
from foedus.privacy.secagg.crypto.keys import derive
from foedus.privacy.secagg.crypto.prg import Keystream, Ring, make_keystream_buffer
from foedus.privacy.secagg.crypto.quantise import choose_ring, norm_bound
from foedus.privacy.secagg.parameters import descriptor as descriptor_module
from foedus.privacy.secagg.parameters.descriptor import Mode, Noise, SessionDescriptor
from foedus.privacy.secagg.parameters.noise import (
    add_noise,
    choose_noisy_scale,
    noise_table,
    site_variance,
    total_variance,
)
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from foedus.privacy.secrets import Secret
from masked_sessions import Site, federation, server, session

TEN = federation(10)
SEED = Secret(b"n" * 32)
NOISY = {"noise": Noise.SKELLAM, "noise_multiplier": 0.5}
PACKAGE = Path(descriptor_module.__file__).parents[1]


def noisy(**changes: object) -> SessionDescriptor:
    return session(TEN, **(NOISY | changes))


def noise_of(described: SessionDescriptor, seed: Secret = SEED) -> np.ndarray:
    words = np.zeros(described.num_words, described.ring.unsigned)
    add_noise(words, described, seed)
    return words.view(described.ring.signed).astype(np.int64)


@pytest.mark.parametrize("noise", [Noise.SKELLAM, Noise.DISCRETE_GAUSSIAN])
@pytest.mark.parametrize("ring", [Ring.W32, Ring.W64])
def test_a_sum_is_that_of_the_noisy_updates_bit_for_bit(noise: Noise, ring: Ring) -> None:
    described = noisy(noise=noise, ring=ring, num_coordinates=300)
    run = server(TEN, described)
    run.run({TEN.ids[2]: MaskingPhase.MASKED, TEN.ids[5]: MaskingPhase.UNMASK})
    found = run.require_exact()  # against plain_words, which hold the noise
    assert len(found.survivors) == 9
    bare = replace(described, noise=Noise.NONE, noise_multiplier=0.0)
    plain = sum(
        encode_input(bare, run.updates[site], SEED).view(ring.signed).astype(np.int64) for site in found.survivors
    )
    spread = (found.sum_D - plain).astype(float)
    expected = 9 * float(site_variance(described)) + 9 / 2  # noise, and two roundings of either at most a quarter
    assert spread.var() == pytest.approx(expected, rel=0.35)
    assert abs(spread.mean()) < 5 * math.sqrt(expected / 300)


def test_each_site_adds_its_part_for_the_fewest_honest_sites() -> None:
    described = noisy(clip_norm=8.0, scale=1024.0, min_survivors=7, colluders=2)
    assert total_variance(described) == Fraction(4096) ** 2
    assert site_variance(described) == Fraction(4096) ** 2 / 5
    values = noise_of(replace(described, num_coordinates=100_000)).astype(float)
    assert values.var() == pytest.approx(4096**2 / 5, rel=0.02)


def test_the_noise_is_the_tables_on_the_words_of_the_seed() -> None:
    described = noisy(num_coordinates=100)
    buffer, ties = make_keystream_buffer(), make_keystream_buffer()
    Keystream(derive(described.sid, SEED, "noise")).read_into(buffer, 800)
    Keystream(derive(described.sid, SEED, "noise/ties")).read_into(ties, 800)
    table = noise_table(described)
    assert table is not None
    expected = table.values(buffer[:800].view("<u8"), lambda count: ties[: 8 * count].view("<u8"))
    assert np.array_equal(noise_of(described), expected)


def test_ties_are_decided_by_the_seed_as_well(monkeypatch: pytest.MonkeyPatch) -> None:
    """A table whose thresholds are in every upper half makes every word a tie."""
    described, drawn = noisy(num_coordinates=50), []

    class Counting:
        largest = 0

        def values(self, words_B: np.ndarray, tie_words: object) -> np.ndarray:
            drawn.append(tie_words(3).tolist() + tie_words(2).tolist())  # type: ignore[operator]
            return np.zeros(len(words_B), np.int64)

    monkeypatch.setattr("foedus.privacy.secagg.parameters.noise.noise_table", lambda _: Counting())
    noise_of(described)
    noise_of(described)
    noise_of(described, Secret(b"o" * 32))
    buffer = make_keystream_buffer()
    Keystream(derive(described.sid, SEED, "noise/ties")).read_into(buffer, 40)
    assert drawn[0] == drawn[1] == buffer[:40].view("<u8").tolist()
    assert drawn[2] != drawn[0]


def test_pieces_do_not_show(monkeypatch: pytest.MonkeyPatch) -> None:
    described = noisy(num_coordinates=1003)
    whole = noise_of(described)
    monkeypatch.setattr("foedus.privacy.secagg.parameters.noise._CHUNK_WORDS", 64)
    assert np.array_equal(whole, noise_of(described))


def test_another_seed_or_another_session_gives_other_noise() -> None:
    described = noisy(num_coordinates=1000)
    first = noise_of(described)
    assert np.array_equal(first, noise_of(described))
    for other in (noise_of(described, Secret(b"m" + b"n" * 31)), noise_of(replace(described, attempt=2))):
        assert np.mean(first == other) < 0.05
        assert abs(np.corrcoef(first, other)[0, 1]) < 0.15


def test_a_site_that_restarts_adds_the_same_noise_again() -> None:
    """Fresh noise on the same update would be a second release: the average of many is the update."""
    run = server(TEN, noisy(num_coordinates=300))
    run.offer()
    run.send()
    run.send()
    site = run.sites[TEN.ids[0]]
    before = site.state
    assert before.stage is Stage.DELIVERED
    update = run.updates[site.id]
    once, again = mask(before, update, site.member), mask(site.state, update, site.member)
    assert once.reply == again.reply
    assert once.words is not None
    assert again.words is not None
    assert np.array_equal(once.words, again.words)
    restarted = mask(once.state, update, site.member)
    assert restarted.reply == once.reply
    with pytest.raises(InvalidUpdate, match="not the one that was masked before"):
        mask(once.state, update + np.float32(1), site.member)


def test_the_seed_is_gone_once_a_site_acknowledges() -> None:
    run = server(TEN, noisy())
    run.run()
    run.require_exact()
    assert all(not site.state.rounding for site in run.sites.values())


def refused(described: SessionDescriptor, policy: SumPolicy | None = None) -> str:
    with pytest.raises(SecureSumFailed) as caught:
        (policy or SumPolicy(modes=frozenset(Mode))).require(described)
    assert caught.value.reason == "policy"
    return str(caught.value)


def test_policy_conditions_on_noise() -> None:
    SumPolicy().require(noisy())
    SumPolicy(min_noise_multiplier=0.5).require(noisy())
    assert "multiplier is 0.5, this site expects at least 0.6" in refused(noisy(), SumPolicy(min_noise_multiplier=0.6))
    for worthless in (-1.0, math.nan):
        with pytest.raises(ConfigError, match="min_noise_multiplier"):
            SumPolicy(min_noise_multiplier=worthless)
    assert "multiplier is 0, this site" in refused(session(TEN), SumPolicy(min_noise_multiplier=0.1))
    assert "noise requires equal weights" in refused(noisy(weighted=True, fixed_point=None, ring=Ring.W64))
    assert "expected 0.5 to 65536" in refused(noisy(noise=Noise.DISCRETE_GAUSSIAN, noise_multiplier=9e-5))
    SumPolicy().require(noisy(noise_multiplier=9e-5))
    assert "expected 0.125 to 65536" in refused(noisy(noise_multiplier=1e-5))
    assert "expected 0.125 to 65536" in refused(noisy(noise_multiplier=20.0))
    SumPolicy().require(noisy(noise_multiplier=13.0))


def test_the_ring_holds_the_updates_and_eight_deviations_of_their_noise() -> None:
    described = noisy(ring=Ring.W16, scale=16.0, clip_norm=100.0, noise_multiplier=0.5)
    updates = 10 * (16 * 100 + 1)
    noise = 8 * 1600 * math.sqrt(10 / (described.needed_survivors - 2))
    assert updates + 0.5 * noise < 2**15 - 1
    assert described.fits
    edge = (2**15 - 1 - updates) / noise
    assert replace(described, noise_multiplier=edge * 0.9999).fits
    assert not replace(described, noise_multiplier=edge * 1.0001).fits
    assert "can overflow" in refused(replace(described, noise_multiplier=edge * 1.0001))


@pytest.mark.parametrize("noise_multiplier", [0.01, 1.0, 30.0])
@pytest.mark.parametrize("clip_norm", [0.001, 8.0, 3000.0])
def test_the_finest_scale_with_noise_is_allowed_and_twice_as_fine_is_not(
    clip_norm: float, noise_multiplier: float
) -> None:
    described = noisy(clip_norm=clip_norm, noise_multiplier=noise_multiplier)
    scale = choose_noisy_scale(10, described.honest_survivors, clip_norm, noise_multiplier)
    policy = SumPolicy(scales=(1.0, 2.0**60))
    policy.require(replace(described, scale=scale))
    if scale < 2.0**40:
        refused(replace(described, scale=2 * scale), policy)
    summed = noise_multiplier * scale * clip_norm * math.sqrt(10 / described.honest_survivors)
    ring = choose_ring(10, scale, clip_norm, noise_deviation=summed)
    assert ring is not None
    assert replace(described, scale=scale, ring=ring).fits
    if ring is not Ring.W16:
        assert not replace(described, scale=scale, ring=Ring.W16).fits


def test_what_a_release_is_counted_as() -> None:
    described = noisy(num_coordinates=400, min_survivors=7, colluders=2)
    bound = norm_bound(1024.0, 8.0, 400)
    found = make_site_event(described)
    assert isinstance(found, SkellamSum)
    assert found.l2_sensitivity == pytest.approx(bound, rel=2e-6)
    assert found.l2_sensitivity > bound
    assert found.l1_sensitivity == pytest.approx(20 * bound, rel=2e-6)
    assert found.variance == 4096.0**2
    # With another example an update may point the other way: that is as if half the noise were there.
    of_example = make_example_event(described)
    assert isinstance(of_example, SkellamSum)
    assert of_example.l2_sensitivity == 2 * found.l2_sensitivity
    assert of_example.l1_sensitivity == 2 * found.l1_sensitivity
    other = make_site_event(replace(described, noise=Noise.DISCRETE_GAUSSIAN))
    assert isinstance(other, DiscreteGaussianSum)
    assert (other.num_sites, other.num_coordinates, other.site_variance) == (5, 400, float(Fraction(4096**2, 5)))
    assert make_site_event(session(TEN)) == NoiselessRelease()
    with pytest.raises(ConfigError, match="query"):
        make_site_event(session(TEN, rule="sum", scale=1.0))


def test_more_sites_of_the_servers_own_are_no_more_noise() -> None:
    """What is counted on is n_min - c, whoever takes part; and with one fewer than n_min, nothing is revealed."""
    described = noisy(min_survivors=8, min_sites=8)
    assert make_site_event(described) == make_site_event(replace(described, participants=described.participants[:8]))
    run = server(TEN, described)
    run.offer()
    run.send()
    run.send()
    run.mask(absent=TEN.ids[:3])
    with pytest.raises(SecureSumFailed) as caught:
        run.send()
    assert caught.value.reason == "too-few"
    for site in run.sites.values():
        assert not [message for message in site.sent if message[0] == MaskingPhase.UNMASK]


def test_ids_of_the_servers_own_without_noise_leave_as_much_as_is_counted_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fewest survivors that there may be, and the colluders among them have added none."""
    described = noisy(min_survivors=7, min_sites=7, colluders=2, num_coordinates=20_000)
    bare, real = replace(described, noise=Noise.NONE, noise_multiplier=0.0), encode_input
    run = server(TEN, described)
    run.offer()
    run.send()
    run.send()
    survivors, seeds = TEN.ids[:7], {site.id: site.state.rounding for site in run.sites.values()}
    for site in survivors[2:]:
        run.upload(run.sites[site])
    monkeypatch.setattr(masking, "encode_input", lambda _, *rest, **keys: real(bare, *rest, **keys))
    for site in survivors[:2]:
        run.upload(run.sites[site])
    monkeypatch.undo()
    run.send()
    run.send()
    found = run.result()
    assert found.survivors == survivors
    updates = [encode_input(bare, run.updates[site], seeds[site]).view("<i4").astype(np.int64) for site in survivors]
    spread = (found.sum_D - sum(updates)).astype(float)
    # And a few roundings, which differ where there is noise, of a quarter at most twice for each site.
    counted_on = float(total_variance(described))
    assert counted_on * 0.95 < spread.var() < (counted_on + 5 / 2) * 1.05
    event = make_site_event(described)
    assert isinstance(event, SkellamSum)
    assert event.variance == counted_on


def test_a_round_is_charged_from_the_moment_that_masked_words_can_leave() -> None:
    """A sum can be opened without the acknowledgement or the shares of a site that is in it."""
    run = server(TEN, noisy())
    run.offer()
    run.send()
    run.send()
    gone, away = TEN.ids[0], TEN.ids[1]
    assert get_incurred_event(run.sites[gone].state) is None
    run.mask(absent={away})
    run.send(absent={gone})
    run.send(absent={gone})
    assert gone in run.require_exact().survivors
    assert get_incurred_event(run.sites[gone].state) == make_site_event(run.described)
    assert get_incurred_event(run.sites[away].state) is None
    other = next(site for site in run.sites.values() if site.id not in (gone, away))
    assert (
        get_incurred_event(other.state)
        == get_incurred_event(other.state.to_aborted(Rejection(AbortCode.TOO_FEW, "")))
        == make_site_event(run.described)
    )


def test_the_noises_seeds_show_nowhere() -> None:
    run = server(TEN, noisy(num_coordinates=300))
    run.offer()
    run.send()
    run.send()
    seeds = {site.id: site.state.rounding for site in run.sites.values()}
    run.mask()
    run.send()
    run.send()
    printed = repr([site.state for site in run.sites.values()]) + repr(run.result())
    wire = b"".join(message for site in run.sites.values() for message in site.sent)
    for site, seed in seeds.items():
        for label in ("noise", "noise/ties"):
            secret = derive(run.described.sid, seed, label).reveal_bytes()
            assert secret not in wire
            assert repr(secret)[2:-1] not in printed
            assert secret.hex() not in printed
        noise = noise_of(run.described, seed).astype(run.described.ring.unsigned)
        assert noise[:4].tobytes() not in run.rows[site].tobytes()


def reachable(path: Path, seen: set[Path]) -> set[Path]:
    """The modules of the package that one imports, directly or not."""
    if path in seen:
        return seen
    seen.add(path)
    for item in ast.walk(ast.parse(path.read_text())):
        if isinstance(item, ast.ImportFrom) and item.level:
            base = path.parents[item.level - 1]
            for name in [item.module] if item.module else [alias.name for alias in item.names]:
                target = base.joinpath(*name.split(".")).with_suffix(".py")
                if target.exists():
                    reachable(target, seen)
    return seen


def test_no_other_randomness_can_be_reached() -> None:
    paths = reachable(PACKAGE / "client/masking.py", set()) | reachable(PACKAGE / "client/state_machine.py", set())
    names = {path.name for path in paths}
    assert {"noise.py", "discrete.py", "prg.py", "shamir.py", "quantise.py", "keys.py"} <= names
    for path in paths:
        tree = ast.parse(path.read_text())
        imported = {alias.name for item in ast.walk(tree) if isinstance(item, ast.Import) for alias in item.names}
        imported |= {
            item.module or "" for item in ast.walk(tree) if isinstance(item, ast.ImportFrom) and not item.level
        }
        used = {ast.unparse(item) for item in ast.walk(tree) if isinstance(item, ast.Attribute)}
        assert not any(name.split(".")[0] == "random" or name == "numpy.random" for name in imported), path.name
        assert not any(name.startswith(("np.random", "numpy.random")) for name in used), path.name
    assert inverse.MAX_DEVIATION == 65536


def test_sites_that_refuse_send_no_key() -> None:
    run = server(
        TEN,
        noisy(),
        sites=[Site(replace(one.member, policy=SumPolicy(min_noise_multiplier=1.0))) for one in TEN.sites(SumPolicy())],
    )
    run.offer()
    for site in run.sites.values():
        assert site.refusal is not None
        assert site.refusal.code == "policy"
        assert not site.sent
