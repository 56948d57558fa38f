"""A record's part depends on no other record."""

import datetime
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
import torch
from foedus import split_records
from foedus.client_sdk.data.people.disjoint import fingerprint_records
from foedus.client_sdk.task import no_check
from foedus.errors import ConfigError
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset


class Noisy(Dataset):
    def __init__(self, ids):
        self.ids = ids

    def __len__(self):
        return len(self.ids)

    def __getitem__(self, index):
        return self.ids[index], torch.randn(2)


def as_rows(ids):
    return [{"id": one, "day": datetime.date(2020, 1, 1), "note": None} for one in ids]


def as_arrow(ids):
    return pytest.importorskip("datasets").Dataset.from_list(as_rows(ids))


FORMS = [  # how to build the data, how to read a part's IDs, and the key that names them
    (lambda ids: TensorDataset(torch.tensor(ids)), lambda part: [int(one[0]) for one in part], 0),
    (lambda ids: np.array(ids)[:, None], lambda part: part[:, 0].tolist(), 0),
    (lambda ids: torch.tensor(ids)[:, None], lambda part: part[:, 0].tolist(), lambda row: row[0]),
    (lambda ids: [f"{one}.png" for one in ids], lambda part: [int(one[:-4]) for one in part], lambda name: name[:-4]),
    (as_rows, lambda part: [one["id"] for one in part], "id"),
    (lambda ids: pd.DataFrame(as_rows(ids)).assign(seen=pd.NaT), lambda part: part["id"].tolist(), "id"),
    (as_arrow, lambda part: list(part["id"]), "id"),
]


@pytest.mark.parametrize(("build", "read", "key"), FORMS)
@pytest.mark.parametrize("by_key", [False, True])
def test_records_keep_their_part_as_others_come_and_go(build, read, key, by_key):
    def split(ids):
        return [set(read(part)) for part in split_records(build(ids), [0.7, 0.2, 0.1], key=key if by_key else None)]

    before, after = split(list(range(600))), split(list(range(699, 49, -1)))
    assert sorted(one for part in before for one in part) == list(range(600))
    assert [len(part) for part in before] == pytest.approx([420, 120, 60], abs=35)
    assert [part - set(range(50)) for part in before] == [part - set(range(600, 700)) for part in after]
    if by_key:
        assert before == [set(part) for part in split_records(list(range(600)), [0.7, 0.2, 0.1], key=range(600))]


@pytest.mark.parametrize(("build", "read", "key"), FORMS)
@pytest.mark.parametrize("by_key", [False, True])
def test_a_part_is_split_again_with_a_salt(build, read, key, by_key):
    key = key if by_key else None
    small, _ = split_records(build(list(range(30))), key=key)
    rest, _ = split_records(build(list(range(600))), key=key)
    for part in (small, build(read(rest)[::-1])):
        with pytest.raises(ConfigError, match="part of an earlier split"):
            split_records(part, key=key)
    few, validation = (read(split_records(part, key=key, salt="validation")[1]) for part in (small, rest))
    assert len(validation) / len(rest) == pytest.approx(0.2, abs=0.06)
    assert few == [one for one in validation if one < 30]


def test_a_nested_split_that_a_site_may_rely_on_stays(caplog):
    rest, _ = split_records(range(600))
    assert split_records(rest, [0.5, 0.5]) == split_records(range(600), [0.5, 0.3, 0.2])[:2]
    assert caplog.text.count("salt=") == 1


def test_a_tiny_table_may_have_an_empty_part(caplog):
    tables = [list(range(start, start + 5)) for start in range(0, 200, 5)]
    assert sum(not split_records(table)[1] for table in tables * 2) > 10
    assert not caplog.records


@pytest.mark.parametrize(
    ("build", "read"),
    [
        (list, list),
        (np.array, list),
        (lambda ids: np.array(ids).astype(str), lambda part: part.astype(int)),
        (lambda ids: pd.DataFrame({"id": ids, "dose": 0.1}), lambda part: part["id"]),
        *(form[:2] for form in FORMS),
    ],
)
@pytest.mark.parametrize("first", [4 * 10**9, 2**60])
def test_long_ids_never_depend_on_their_order(build, read, first):
    ids = list(range(first, first + 300))
    if not isinstance(next(iter(build(ids))), str) or hasattr(build(ids), "iloc"):  # text is hashed exactly
        with pytest.raises(ConfigError, match="long numbers"):
            split_records(build(ids))
    before, after = (set(read(split_records(build(one), salt="test")[1])) for one in (ids, ids[::-1]))
    assert before == after
    assert len(before) == pytest.approx(60, abs=25)


def test_close_doubles_are_told_apart():
    times = 1.7e9 + np.arange(600)[:, None] / 8
    with pytest.raises(ConfigError, match="long numbers"):
        split_records(times)
    assert set(split_records(times, salt="a")[1].flat) == set(split_records(times[::-1], salt="a")[1].flat)


def test_long_keys_are_exact():
    ids = list(range(2**60, 2**60 + 300))
    table = pd.DataFrame({"id": ids, "dose": 0.5})
    assert list(split_records(table, key="id")[1].id) == split_records(ids, key=str)[1]
    assert (
        list(split_records(table, key=lambda row: row.id, salt="a")[1].id) == split_records(ids, key=str, salt="a")[1]
    )
    with pytest.raises(ConfigError, match="rounded"):
        split_records(table, key=lambda row: row.id)


def test_two_transforms_of_a_dataset_are_split_alike():
    with pytest.raises(ConfigError, match="a Noisy may transform them"):
        split_records(Subset(Noisy(range(100)), range(50)))
    assert split_records(Noisy(range(100)), key="ids")[1].indices == split_records(range(100), key=int)[1]
    rows = as_arrow(range(100))
    assert list(split_records(rows.with_transform(lambda _: {}))[1].with_format(None)) == list(split_records(rows)[1])


def test_a_person_stays_together_however_the_id_is_spelt():
    visits = [{"id": spell(one)} for one in range(200) for spell in (int, float, "{:05}".format)]
    training, held_out = ({int(visit["id"]) for visit in part} for part in split_records(visits, key="id"))
    assert training.isdisjoint(held_out)
    assert len(held_out) == pytest.approx(40, abs=15)


def test_copies_stay_together():
    rows = torch.randn(300, 5, generator=torch.Generator().manual_seed(0))
    for data in (Subset(TensorDataset(rows), list(range(300)) * 40), TensorDataset(rows.repeat(10, 1))):
        assert fingerprint_records(*split_records(data), no_check)


def test_a_table_with_few_different_rows_has_each_in_both_sets():
    def load():
        return split_records(TensorDataset(torch.arange(8000) % 4))

    for part, share in zip(load(), (0.8, 0.2), strict=True):
        assert np.bincount([int(one[0]) for one in part]) / 2000 == pytest.approx([share] * 4, abs=0.12)
    assert fingerprint_records(load()[0], load()[1], no_check)
    assert not fingerprint_records(load()[0], load()[0], no_check)


def test_copies_on_both_sides_of_a_split_by_index_overlap():
    table = TensorDataset(torch.randn(300, 5, generator=torch.Generator().manual_seed(0))[[*range(300), 0]])
    assert not fingerprint_records(Subset(table, range(250)), Subset(table, range(250, 301)), no_check, "copies")


def test_the_split_is_a_stored_format_and_needs_no_torch():
    code = "import foedus, sys; print(*(foedus.split_records(range(20), key=key)[1] for key in (None, int)), 'torch' in sys.modules)"  # noqa: E501
    printed = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert printed.strip() == "[3, 6, 8, 10, 13] [5, 14, 17] False"


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        ([1], {"fractions": 0.2}, "pass a list"),
        ([1], {"fractions": [80, 20]}, "do not add up to 1"),
        ([1], {"fractions": [1.5, -0.5]}, "pass a list"),
        ([1], {"salt": 1}, "pass text"),
        (DataLoader([1]), {}, "got a DataLoader"),
        ([1, 2], {"key": [1]}, "1 keys for 2 records"),
        ([{"a": 1}], {"key": "id"}, "cannot read a record's key"),
        ([{"id": None}], {"key": "id"}, "is missing"),
        ([object()], {}, "name its ID"),
    ],
)
def test_bad_input(data, options, message):
    with pytest.raises(ConfigError) as raised:
        split_records(data, **options)
    assert message in f"{raised.value} {raised.value.hint}"


def test_no_records():
    assert split_records([]) == [[], []]
    assert list(map(len, split_records(pd.DataFrame({"age": []})))) == [0, 0]
