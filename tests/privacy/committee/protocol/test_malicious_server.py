"""Whatever a server chooses, the members compute no result that breaks a contributor's limits."""

import io
from dataclasses import replace

import numpy as np
import pytest
from committee_jobs import Round, apply_plain_rule, round_to_grid
from foedus.aggregators.registry import aggregator_for
from foedus.errors import FoedusError, InvalidUpdate, TooFewUpdates
from foedus.plan import AggregatorPlan
from foedus.privacy.committee.limits import RULES, count_fewest_sites
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.privacy.committee.protocol.header import ContributionHeader
from foedus.privacy.committee.protocol.output import combine_ranges, combine_update
from foedus.privacy.committee.protocol.suspects import JobFailed
from foedus.privacy.committee.upload_limits import STRICT_UPLOAD_LIMITS, RoundShape, UploadLimits
from local_committee import LocalCommittee, create_layout

STRICT = STRICT_UPLOAD_LIMITS


def start_update_stage(case, ranged=range(5), shift=0, limits=STRICT, **changes):
    """Compute the ranges on the sites ``ranged``, then have all sites upload their updates."""
    job = case.job(headers=tuple(case.headers[site] for site in ranged))
    exponents = tuple((case.compute(job) + shift).tolist())
    case.descriptor = replace(case.descriptor, stage=Stage.UPDATE, exponents=exponents, **changes)
    case.headers = [case.local.upload(case.descriptor, i, row, limits=limits) for i, row in enumerate(case.updates)]
    return apply_plain_rule(case.plan, round_to_grid(case.plan, case.updates, case.SIZES, exponents))


def test_substitutes_accept_the_ranges_that_two_members_confirm():
    case = Round(stage=Stage.RANGES)
    expected = start_update_stage(case)
    np.testing.assert_array_equal(case.compute(case.job((2, 3, 4, 5))), expected)
    del case.local.ranges[2, 0, case.job().ranges_slot]
    with pytest.raises(JobFailed, match="fewer than two of these members computed"):
        case.compute(case.job((2, 3, 4, 5)))


@pytest.mark.parametrize("changes", [{"shift": -5}, {"shift": 1}, {"model_digest": bytes(32)}], ids=str)
def test_members_refuse_other_ranges_than_the_first_stages(changes):
    case = Round(stage=Stage.RANGES)
    start_update_stage(case, **changes)
    with pytest.raises(JobFailed, match="ranges are not those that this member computed"):
        case.compute()
    with pytest.raises(JobFailed, match="fewer than two of these members computed"):
        case.compute(case.job(range_attempt=1))


def test_site_without_a_part_in_the_ranges_does_not_count():
    case = Round(stage=Stage.RANGES, quorum=4)
    start_update_stage(case, ranged=range(4))
    with pytest.raises(TooFewUpdates, match="would cover 4 updates, but the site requires 5"):
        case.compute()


def test_limits_cannot_be_removed_from_a_header():
    case = Round()
    header = case.local.upload(case.descriptor, 0, case.updates[0], limits=STRICT)
    assert ContributionHeader.from_bytes(header.to_bytes()).limits == STRICT
    for limits in (None, UploadLimits()):
        with pytest.raises(InvalidUpdate, match="invalid signature"):
            replace(header, limits=limits).verify(case.descriptor, case.local.roster)


@pytest.mark.parametrize(("num_sites", "needed"), [(4, None), (5, 5), (6, 5), (7, 6), (10, 9)])
def test_strict_sites_run_the_default_trimmed_mean_from_five(num_sites, needed):
    shape = RoundShape(AggregatorPlan(name="trimmed-mean", f=1), num_sites - 1, num_sites, num_sites)
    assert shape.count_needed(STRICT) == needed


def test_no_result_covers_fewer_honest_updates_than_its_strictest_contributor_allows():
    """The server picks the rule, quorum, uploads, admission and ranges. Two of ten sites help it."""
    rng, layout, colluders = np.random.default_rng(0), create_layout([600]), (8, 9)
    updates = rng.normal(0, 0.01, (10, 600)).astype(np.float32)
    updates[list(colluders)] = 0  # central, so that the rules keep them
    choices = (UploadLimits(), STRICT, STRICT, replace(STRICT, min_uploads=7, min_honest=5))
    local, outcomes = LocalCommittee(10), []

    def run(descriptor, sites, limits):
        headers = [local.upload(descriptor, site, updates[site], limits=limits[site]) for site in sites]
        invalid = [site for site in sites if site in colluders and rng.random() < 0.1]
        for site in invalid:
            header = headers[sites.index(site)]
            headers[sites.index(site)] = replace(header, boxes=header.boxes[::-1]).sign(local.signers[site])
        tricks = [{}, {"admission": bytes([0] + [1] * (len(sites) - 1))}]
        job = replace(local.create_job(descriptor, headers), **tricks[rng.choice(2, p=[0.88, 0.12])])
        job.verify()
        return job, local.run(job), [site for site in sites if site not in invalid]

    for number in range(110):
        plan = AggregatorPlan(name=rng.choice([*RULES, "trimmed-mean", "mda"]), f=int(rng.choice([0, 1, 1, 2])))
        sites = [*rng.permutation(8)[: rng.integers(1, 9)].tolist(), *colluders]
        quorum = max(count_fewest_sites(plan), len(sites) - int(rng.integers(-1, 3)))
        first = replace(local.describe(plan, layout), round=number, min_updates=quorum)
        limits = dict.fromkeys(range(10), UploadLimits()) | {sites[0]: choices[rng.integers(len(choices))]}
        try:
            job, ran, ranged = run(first, sites[int(rng.random() < 0.2) :], limits)
            exponents = combine_ranges(job, ran.reports, ran.open_output).exponents
            shift = int(rng.choice([0, -6], p=[0.9, 0.1]))
            job, ran, admitted = run(
                replace(first, stage=Stage.UPDATE, exponents=(exponents[0] + shift,)), sites, limits
            )
            combine_update(job, ran.reports, ran.open_output, layout, out := io.BytesIO())
        except FoedusError:
            outcomes.append("refused")
            continue
        own, result = limits[sites[0]], np.frombuffer(out.getvalue(), "<f4")
        assert shift == 0
        assert len({*admitted} & {*ranged}) >= own.min_uploads
        rows = round_to_grid(plan, updates[admitted], [600], exponents).astype(np.float32)
        default = np.full((job.num_missing, 600), 0 if plan.name in ("trimmed-mean", "median") else 1000, np.float32)
        lowered = plan.model_copy(update={"f": plan.f - (len(sites) - len(admitted))})
        selected = aggregator_for(lowered)(np.vstack([rows, default])).selected
        honest = [row for row in selected if row < len(admitted) and admitted[row] not in colluders]
        assert len(honest) >= own.min_honest, (plan, admitted)
        if own.forbids_exposure:
            assert max(np.mean(rows[row] == result) for row in honest) < 0.3, (plan, admitted)
        outcomes.append("strict" if own.forbids_exposure else "open")
    assert all(outcomes.count(outcome) >= 4 for outcome in ("refused", "strict", "open")), outcomes
