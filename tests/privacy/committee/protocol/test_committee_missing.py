"""At a rule's minimum, public defaults replace up to f missing updates, as if their sites had sent these values."""

import io
from dataclasses import replace

import numpy as np
import pytest
from committee_jobs import FEWEST_SITES, Round, apply_plain_rule, round_to_grid, store_ranges
from foedus.errors import TooFewUpdates
from foedus.plan import AggregatorPlan
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.privacy.committee.protocol.job import CommitteeJob
from foedus.privacy.committee.protocol.output import combine_update
from local_committee import LocalCommittee, create_layout

COORDINATE_WISE = ("trimmed-mean", "median")


@pytest.mark.parametrize("name", FEWEST_SITES)
def test_result_is_that_of_a_site_which_sends_the_default(name):
    case = Round(name, FEWEST_SITES[name])
    job = case.job(headers=tuple(case.headers[:-1]))
    rows = round_to_grid(case.plan, case.updates, case.SIZES, case.EXPONENTS)
    rows[-1] = 0 if name in COORDINATE_WISE else 1000
    np.testing.assert_array_equal(
        case.compute(CommitteeJob.from_bytes(job.to_bytes())), apply_plain_rule(case.plan, rows)
    )
    assert max(case.aggregate.decision.selected) < len(job.headers)


@pytest.mark.parametrize("name", FEWEST_SITES)
def test_byzantine_site_is_outvoted_although_an_honest_one_is_missing(name):
    case = Round(name, FEWEST_SITES[name])
    case.headers[0] = case.local.upload(case.descriptor, 0, np.full(70, 0.0625, np.float32))
    result = case.compute(case.job(headers=tuple(case.headers[:-1])))
    if name == "mda":  # averages all but f, so it has no update to spare
        assert case.aggregate.decision.selected == (0, 1)
    else:
        assert np.abs(result).max() <= np.abs(case.updates).max() + 2**-18


@pytest.mark.parametrize("f", [1, None])
def test_byzantine_site_cannot_choose_the_range_when_an_update_is_missing(f):
    case = Round("median", 3, stage=Stage.RANGES)
    case.descriptor = replace(case.descriptor, aggregator=AggregatorPlan(name="median", f=f))
    rows = np.full((2, 70), [[2.0**-6], [2.0**40]], np.float32)
    case.headers = [case.local.upload(case.descriptor, site, row) for site, row in enumerate(rows)]
    assert case.compute().tolist() == [-3, -3]


@pytest.mark.parametrize(
    ("name", "count", "num_invalid"), [("median", 5, 0), ("trimmed-mean", 5, 1), ("krum", 7, 0), ("krum", 7, 1)]
)
def test_two_faults_with_buffers(name, count, num_invalid):
    local, layout = LocalCommittee(count), create_layout([100], [30])
    descriptor = replace(local.describe(AggregatorPlan(name=name, f=2), layout), stage=Stage.UPDATE, exponents=(0, 0))
    values = np.random.default_rng(0).integers(-100, 100, (count - 2, 130)).astype(np.float32) / 128
    store_ranges(local, descriptor)
    headers = [local.upload(descriptor, site, row) for site, row in enumerate(values)]
    if num_invalid:
        header = local.upload(descriptor, count - 1, values[0])
        headers.append(replace(header, boxes=header.boxes[::-1]).sign(local.signers[count - 1]))
    job, out = local.create_job(descriptor, headers), io.BytesIO()
    run = local.run(job)
    combine_update(job, run.reports, run.open_output, layout, out)
    if name == "krum":
        expected = apply_plain_rule(AggregatorPlan(name=name, f=0), values[:, :100])
        expected = np.concatenate([expected, np.median(values[:, 100:], axis=0)])
    else:
        expected = np.median(np.vstack([values, np.zeros((2 - num_invalid, 130))]), axis=0)
    np.testing.assert_array_equal(np.frombuffer(out.getvalue(), "<f4"), expected)


def test_defaults_never_expose_a_site_in_a_round_that_strict_sites_accept():
    case = Round("trimmed-mean", 5)
    descriptor = replace(case.descriptor, aggregator=AggregatorPlan(name="trimmed-mean", f=2))
    headers = [case.local.upload(descriptor, site, row) for site, row in enumerate(case.updates)]
    case.local.create_job(descriptor, headers[:4]).verify()
    with pytest.raises(TooFewUpdates, match="got 3 uploads"):
        case.local.create_job(descriptor, headers[:3]).verify()


def test_members_replace_at_most_f_updates_and_none_above_the_minimum():
    for case, count in ((Round("krum", 5), 3), (Round("krum", 6), 5), (Round("trimmed-mean", 4), 3)):
        with pytest.raises(TooFewUpdates, match=f"got {count} uploads"):
            case.job(headers=tuple(case.headers[:count])).verify()
    case = Round("krum", 5)
    case.spoil_boxes(0, range(6))
    with pytest.raises(TooFewUpdates, match="3 of them valid"):
        case.compute(case.job(headers=tuple(case.headers[:4])))
    assert {lock.value for lock in case.local.locks.values()} == {None}
