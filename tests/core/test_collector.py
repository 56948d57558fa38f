"""``collect_new_garbage`` frees a block's cycles, and leaves the collector as it was."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc, sys, weakref
from foedus.core.memory import collect_new_garbage

class Model:
    def __init__(self):
        self.hook = self

gc.disable()
if sys.argv[1] == "frozen":
    gc.freeze()
earlier = Model()
with collect_new_garbage():
    new = weakref.ref(Model())
print(new() is None, gc.get_freeze_count() > 1000)
earlier = weakref.ref(earlier)
gc.collect()
print(earlier() is None)
"""


@pytest.mark.parametrize("state", ["frozen", "default"])
def test_new_cycles_are_freed_and_older_objects_stay_as_they_were(state):
    output = subprocess.run([sys.executable, "-c", PROGRAM, state], capture_output=True, text=True, check=True).stdout
    assert output.split() == ["True", str(state == "frozen"), "True"]
