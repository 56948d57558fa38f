"""The compiled functions against the numpy ones."""

import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest
from foedus.privacy.committee.mpc import compiled, gates
from foedus.privacy.committee.mpc.chunked_distances import sum_products
from foedus.privacy.committee.mpc.planes import pack, planes_to_words, unpack


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    if not shutil.which("cc"):
        pytest.skip("needs a C compiler")
    path, source = tmp_path_factory.mktemp("gates") / "gates.so", Path(gates.__file__).with_suffix(".c")
    subprocess.run(["cc", "-O3", "-Wall", "-Werror", "-shared", "-fPIC", "-o", path, source], check=True)
    return str(path)


@pytest.fixture
def in_c(library, monkeypatch):
    monkeypatch.setattr(compiled, "find_library", lambda: compiled.load_library(library))


@pytest.mark.parametrize(
    ("x_shape", "y_shape"),
    [((1, 1), (1, 1)), ((2, 700), (2, 700)), ((2, 5, 257), (2, 1, 257)), ((1, 4, 3), (2, 4, 3)), ((0, 3), (0, 3))],
)
def test_both_implementations_give_the_same_bits(in_c, x_shape, y_shape):
    rng, terms = np.random.default_rng(0), [(0, 1), (1, 2), (2, -1), (0, 2), (1, -1)]
    x, y = (rng.integers(0, 2**64, (3, *shape), np.uint64)[..., ::-1] for shape in (x_shape, y_shape))
    pads = rng.integers(0, 2**64, (5, *np.broadcast_shapes(x_shape, y_shape)), np.uint64)
    copied = pads.copy()
    assert np.array_equal(gates.multiply_locally(x, y, pads, terms), gates.multiply_in_numpy(x, y, copied, terms))
    assert np.array_equal(pads, copied)


def test_arguments_that_would_overrun_an_array_are_refused(in_c):
    multiply, x = gates.multiply_locally, np.zeros((3, 2, 4), np.uint64)
    with pytest.raises(ValueError, match="do not fit"):
        multiply(x, x, np.zeros((1, 2, 3), np.uint64), [(0, 1)])
    with pytest.raises(ValueError, match="not pairs of slots"):
        multiply(x, x, np.zeros((1, 2, 4), np.uint64), [(0, 3)])
    with pytest.raises(ValueError, match="equal packed arrays"):
        sum_products(*np.zeros((2, 2, 48, 3), np.uint64), np.zeros((2, 48, 2), np.uint64))


@pytest.mark.parametrize("num_groups", [1, 32, 71])
def test_planes_and_products_are_the_same_without_the_library(in_c, monkeypatch, num_groups):
    rng = np.random.default_rng(0)
    packed = rng.integers(0, 2**64, (3, 4, 48, num_groups), np.uint64)
    values = {width: rng.integers(0, 2**width, 64 * num_groups - 3, np.uint64) for width in (3, 16, 17, 49, 64)}

    def compute():
        planes = {width: pack(x, width) for width, x in values.items()}
        assert all(np.array_equal(unpack(planes[width], width, x.size), x) for width, x in values.items())
        return [x.tolist() for x in (*planes.values(), planes_to_words(packed[0, 0]), sum_products(*packed))]

    with_library = compute()
    monkeypatch.setattr(compiled, "find_library", lambda: None)
    assert compute() == with_library


def test_a_library_of_another_version_is_refused(library, monkeypatch):
    monkeypatch.setattr(compiled, "VERSION", 0)
    with pytest.raises(ImportError, match="is version 3, expected 0"):
        compiled.load_library(library)
