"""``collect_new_garbage`` and ``freeze_imports`` leave the collector as it was."""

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


@pytest.mark.parametrize(("task", "threshold"), [("pass", "123"), ("gc.set_threshold(9)", "9")])
def test_imports_are_frozen_and_a_task_keeps_its_threshold(task, threshold):
    program = f"""
import gc
from foedus.core.memory import freeze_imports

gc.set_threshold(123)
with freeze_imports():
    module = []
    {task}
print(gc.get_threshold()[0], any(one is module for one in gc.get_objects()))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == [threshold, "False"]
