"""The deliberate faults of ``make test-mutations`` still fit the code."""

import pytest
from mutations import MUTATIONS, ROOT, Mutation, Outdated, find_test, mutate


@pytest.mark.parametrize("name", MUTATIONS)
def test_the_function_and_the_test_of_a_mutation_exist(name):
    path, text = mutate(ROOT, MUTATIONS[name])
    compile(text, path, "exec")
    assert find_test(ROOT, MUTATIONS[name]).startswith("tests/")


def test_a_mutation_changes_only_the_function_that_it_names(tmp_path):
    source = "class A:\n    def limit(self): return 1 + (\n 2)\nclass B:\n    def limit(self): return 1 + 2\n"
    (tmp_path / "anywhere.py").write_text(source)
    for mutation, expected in [(Mutation("A.limit", ""), None), (Mutation("A.limit", "", "1 + 2", "7"), 7)]:
        names = {}
        exec(mutate(tmp_path, mutation)[1], names)  # noqa: S102
        assert (names["A"]().limit(), names["B"]().limit()) == (expected, 3)
    for outdated in (Mutation("limit", ""), Mutation("C.limit", ""), Mutation("A.limit", "", "4", "5")):
        with pytest.raises(Outdated):
            mutate(tmp_path, outdated)
