"""At a site that keeps the splits of release 0.4.0, an unseeded split assigns each record by a secret draw."""

import logging

import numpy as np
import pytest
import torch
from foedus import split_seed
from foedus.client_sdk.data.compat import describe_legacy_splits, warn_of_positional_splits
from foedus.client_sdk.data.splits import use_split_secret
from scipy.stats import binom, kstest
from sklearn.model_selection import train_test_split
from torch.utils.data import random_split


def by_fractions(count):
    return [part.indices for part in random_split(range(count), [0.8, 0.2])]


def by_lengths(count):
    return [part.indices for part in random_split(range(count), lengths=[int(0.8 * count), count - int(0.8 * count)])]


def by_sklearn(count):
    labels = np.arange(count) % 2
    training, test, training_labels, _ = train_test_split(np.arange(count), labels, test_size=0.2, stratify=labels)
    assert (training % 2 == training_labels).all()
    return [training.tolist(), test.tolist()]


def by_datasets(count):
    parts = pytest.importorskip("datasets").Dataset.from_dict({"id": range(count)}).train_test_split(0.2)
    return [list(parts[name]["id"]) for name in ("train", "test")]


def at_site(split, count, secret=b"secret"):
    with use_split_secret(secret), split_seed():
        return split(count)


@pytest.mark.parametrize("split", [by_fractions, by_lengths, by_sklearn, by_datasets])
def test_the_split_is_secret_and_the_same_as_the_table_grows(split):
    with split_seed():
        public = split(500)
    training, test = at_site(split, 500)
    assert sorted(training + test) == list(range(500))
    assert at_site(split, 500) == [training, test]
    assert len(set(test) & set(public[1])) < 45
    assert len(set(test) & set(at_site(split, 500, b"other")[1])) < 45
    assert {one for one in at_site(split, 613)[1] if one < 500} == set(test)
    assert at_site(split, 500, b"") == public
    with split_seed():
        assert split(500) == public


def test_records_are_assigned_independently():
    """With fixed sizes, the held-out set would always have 40 records."""
    sizes = np.array([len(at_site(by_fractions, 200, b"%d" % number)[1]) for number in range(300)])
    uniform = binom.cdf(sizes - 1, 200, 0.2) + np.random.default_rng(0).random(300) * binom.pmf(sizes, 200, 0.2)
    assert kstest(uniform, "uniform").pvalue > 0.001


def test_later_draws_are_the_same_at_every_site():
    def draw_after(count):
        by_fractions(count), by_sklearn(count)
        return torch.rand(1).item(), np.random.rand()

    assert at_site(draw_after, 100, b"other") == at_site(draw_after, 100)


def test_a_second_split_is_independent_of_the_first():
    first, second = at_site(lambda count: [by_fractions(count)[1], by_fractions(count)[1]], 500)
    assert len(set(first) & set(second)) < 45


def test_a_rare_class_survives_two_stratified_splits():
    def split(count):
        labels = np.arange(count) < 7
        training, rest = train_test_split(np.arange(count), test_size=0.3, stratify=labels)
        return training, *train_test_split(rest, test_size=0.5, stratify=labels[rest])

    assert {sum(map(len, at_site(split, 200, b"%d" % number))) for number in range(30)} == {200}


def test_no_part_of_a_tiny_table_is_empty():
    assert all(all(at_site(by_fractions, 5, b"%d" % number)) for number in range(30))


def test_a_split_with_its_own_seed_stays_and_is_reported(caplog):
    def split(count):
        parts = random_split(range(count), [0.8, 0.2], torch.Generator().manual_seed(42))
        return parts[0].indices, train_test_split(range(count), random_state=42)

    warn_of_positional_splits()
    at_site(by_fractions, 100)
    caplog.clear()
    with caplog.at_level(logging.WARNING):
        warn_of_positional_splits()
        assert not caplog.records
        assert at_site(split, 100) == split(100)
        warn_of_positional_splits()
    assert [record.message for record in caplog.records] == ["split_by_position"] * 2


@pytest.mark.parametrize(
    ("split", "overridden"),
    [
        (by_fractions, []),
        (lambda count: [train_test_split(range(count)) for _ in range(2)], []),
        (lambda count: (torch.manual_seed(42), by_fractions(count)), ["own PyTorch seed"]),
        (lambda count: (np.random.seed(42), by_sklearn(count)), ["own NumPy seed", "stratify"]),
    ],
)
def test_the_site_is_told_once_what_its_secret_overrides(split, overridden, caplog, tmp_path):
    secret = bytes(tmp_path)
    for one in (b"", secret, secret):
        at_site(split, 100, one)
    assert not describe_legacy_splits().facts
    with use_split_secret(secret):
        _, *facts, way_out = describe_legacy_splits().facts
    assert all(text in fact for text, fact in zip(overridden, facts, strict=True))
    assert "--splits public" in way_out
    assert caplog.messages == ["split_by_secret"] + ["split_overridden"] * len(overridden)
