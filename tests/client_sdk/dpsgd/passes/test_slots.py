import numpy as np
import pytest
from foedus.client_sdk.dpsgd.passes.slots import assign_slots, draw_slots
from scipy.stats import chisquare


@pytest.mark.parametrize("seed", range(20))
def test_each_example_has_one_slot_in_the_class_of_its_own(seed):
    random = np.random.default_rng(seed)
    size, count = random.integers(2, 40), random.integers(1, 200)
    classes = np.unique(random.integers(random.integers(1, size + 1), size=size), return_inverse=True)[1]
    draws = draw_slots(seed, range(count))
    own = classes[(draws % size.astype(np.uint64)).astype(int)]
    passes = assign_slots(draws, classes)
    assert sorted(np.concatenate([rows for rows, _ in passes])) == list(range(count))
    assert all(len(set(slots)) == len(slots) and (classes[slots] == own[rows]).all() for rows, slots in passes)
    assert len(passes) == max(-(-(own == one).sum() // (classes == one).sum()) for one in set(classes))


def test_the_slots_of_neighbouring_examples_are_uniform_and_independent():
    keys = np.random.default_rng(0).integers(1 << 63, size=4000).tolist()
    pairs = np.array([draw_slots(key, [6, 7]) % np.uint64(4) for key in keys], int)
    assert chisquare(np.bincount(4 * pairs[:, 0] + pairs[:, 1])).pvalue > 0.001
