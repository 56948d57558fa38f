"""Tasks import local modules as a script does, and only the bytes that their digest covers."""

import importlib.util
import json
import pickle
import py_compile
import subprocess
import sys

import pytest
from foedus.client_sdk.task_source.snapshot import read_code
from foedus.client_sdk.task_source.store import get_copy_path, save_copy
from foedus.client_sdk.tasks.entry import code_sha256, load_attribute, require_code
from foedus.errors import ConfigError

TASK = """
import numpy as np
from foedus import ArrayTask
from network import SIZE

task = ArrayTask(name="toy", initial=lambda seed: {"w": np.ones(SIZE, np.float32)}, train=lambda arrays, job: None)
"""


def run_python(folder, *arguments):
    done = subprocess.run([sys.executable, "-P", *arguments], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_task_init_imports_a_sibling(write):
    folder = write({"training.py": TASK, "network.py": "SIZE = 4"})
    output = run_python(folder, "-m", "foedus", "task", "init", "training.py:task", "--json")
    assert json.loads(output)["data"]["tensors"][0][:2] == ["w", [4]]


def test_lazy_computed_and_namespace_imports(write):
    source = """
        import importlib
        def run(name):
            import loose.inner.part as part
            from network import Net
            return part.VALUE, Net.__module__, importlib.import_module(f"zoo.{name}").VALUE
    """
    files = {"network.py": "class Net: ...", "loose/inner/part.py": "VALUE = 1", "zoo/__init__.py": ""}
    folder = write(files | {"training.py": source, "zoo/large.py": "from loose.inner.part import VALUE"})
    assert load_attribute("training.py:run", folder)("large") == (1, "network", 1)


@pytest.mark.parametrize("name", ["training", "json"])
def test_sibling_that_imports_the_task_back_does_not_run_it_again(write, capsys, name):
    source = "print('ran')\nREGISTRY = []\nimport plugin"
    folder = write({f"{name}.py": source, "plugin.py": f"from {name} import REGISTRY\nREGISTRY.append(1)"})
    assert load_attribute(f"{name}.py:REGISTRY", folder) == load_attribute(f"{name}.py:REGISTRY", folder) == [1]
    assert capsys.readouterr().out == "ran\n"


def test_sibling_shadows_an_installed_module_for_the_task_only(write):
    source = "import importlib, numpy\ndef run():\n  import json\n  return json, importlib.import_module('json'), numpy"
    folder = write({"training.py": source, "json.py": "LOCAL = 1", "numpy/readings.csv": ""})
    first, second, numpy = load_attribute("training.py:run", folder)()
    assert first is second
    assert first.LOCAL == 1
    assert hasattr(numpy, "ndarray")
    assert importlib.import_module("json") is json


@pytest.mark.parametrize("entry", ["training.py:run", "training:run"])
def test_tasks_keep_their_equally_named_siblings_apart(write, entry):
    source = "def run():\n  from utils.values import Value\n  import loose.part\n  return Value(), loose.part.N"
    runs = []
    for n in range(3):
        files = {"utils/__init__.py": "", "utils/values.py": f"class Value: n = {n}", "loose/part.py": f"N = {n}"}
        runs.append(load_attribute(entry, write(files | {"training.py": source}, f"study{n}")))
    for n in (1, 0, 2):
        value, number = pickle.loads(pickle.dumps(runs[n]()))  # noqa: S301
        assert value.n == number == n


def test_two_entries_of_one_file_both_stay_picklable(write):
    folder = write({"training.py": "class A: ...\nclass B: ..."})
    loaded = [load_attribute(f"training.py:{name}", folder) for name in "AB"]
    assert pickle.loads(pickle.dumps(loaded)) == loaded  # noqa: S301


@pytest.mark.parametrize("entry", ["training.py:run", "training:run"])
def test_loaded_task_runs_the_checked_bytes_until_it_is_loaded_again(write, entry):
    folder = write({"training.py": "def run():\n  import network\n  return network.SIZE", "network.py": "SIZE = 1"})
    require_code(entry, folder, code_sha256(entry, folder))
    write({"network.py": "SIZE = 2"})
    assert load_attribute(entry, folder)() == 1
    assert load_attribute(entry, folder)() == 2


@pytest.mark.parametrize("entry", ["training.py:SIZE", "training:SIZE"])
def test_cached_bytecode_is_ignored(write, entry):
    folder = write({"training.py": "from network import SIZE", "network.py": "SIZE = 1", "other.py": "SIZE = 2"})
    for name in ("training.py", "network.py"):
        cache = importlib.util.cache_from_source(folder / name)
        py_compile.compile(folder / "other.py", cache, invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH)
    assert load_attribute(entry, folder) == 1


@pytest.mark.parametrize("module", ["hidden", "zoo.hidden"])
def test_uncovered_module_is_refused_and_the_suggested_fix_works(write, module):
    source = f"import pickle, zoo\nvalue = pickle.loads(b'c{module}\\nVALUE\\n.')\n"
    folder = write({"training.py": source, "zoo/__init__.py": "", f"{module.replace('.', '/')}.py": "VALUE = 3"})
    with pytest.raises(ConfigError, match=f"add 'import {module}'"):
        load_attribute("training.py:value", folder)
    write({"training.py": f"{source}if False:\n  import {module}"})
    assert load_attribute("training.py:value", folder) == 3


def test_uncovered_module_on_the_import_path_is_refused_only_under_a_new_pin(write, caplog):
    folder = write({"training.py": "import pickle\nvalue = pickle.loads(b'chidden\\nV\\n.')", "hidden.py": "V = 3"})
    sys.path.insert(0, str(folder))
    assert load_attribute("training.py:value", folder) == 3
    assert "does not cover" in caplog.text
    del sys.modules["hidden"]
    code = read_code("training.py:value", folder)
    save_copy(get_copy_path(folder, "toy", code.sha256), code, reviewed=True)
    with pytest.raises(ConfigError, match="does not cover"):
        load_attribute("training.py:value", folder)
    assert importlib.import_module("hidden").V == 3  # the rest of the program is not restricted


def test_library_that_probes_for_a_module_does_not_find_an_unrelated_script(write):
    source = "import importlib.util\nfound = importlib.util.find_spec('evaluate_it')"
    assert load_attribute("training.py:found", write({"training.py": source, "evaluate_it.py": "1 / 0"})) is None


def test_folder_that_the_task_adds_to_the_import_path(write):
    source = """
        import os, sys
        sys.path.insert(0, os.path.join(os.path.dirname(__file__), "src"))
        def run():
            import helper
            return helper.VALUE
    """
    run = load_attribute("training.py:run", write({"training.py": source, "src/helper.py": "VALUE = 1"}))
    write({"src/helper.py": "VALUE = 2"})
    assert run() == 1


BY_PATH = """
import importlib.util, pathlib, runpy
HERE = pathlib.Path(__file__).parent

def run(name):
    import network
    spec = importlib.util.spec_from_file_location("settings", HERE / "settings.py")
    module = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
        return module.N, runpy.run_path(HERE / name)["N"]
    except ImportError as error:
        return str(error)
"""


def test_files_run_by_path_are_checked(write, tmp_path):
    folder = write({"training.py": BY_PATH, "network.py": "", "settings.py": "N = 1", "other.py": "N = 2"})
    code = read_code("training.py:run", folder)
    save_copy(get_copy_path(folder, "toy", code.sha256), code, reviewed=True)
    assert run_python(tmp_path, "-c", LOAD, "training.py:run", "settings.py") == "(1, 1)\n"
    assert "add 'import other'" in run_python(tmp_path, "-c", LOAD, "training.py:run", "other.py")
    cache = importlib.util.cache_from_source(folder / "settings.py")
    py_compile.compile(folder / "other.py", cache, invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH)
    assert "bytecode" in run_python(tmp_path, "-c", LOAD, "training.py:run", "settings.py")


CHILDREN = """
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from csv import Row  # a sibling that is named like an installed module

class Rows:
    def __len__(self):
        return 2
    def __getitem__(self, index):
        return scale(Row(index + 1)).value

def scale(row):
    import network
    return Row(row.value * network.FACTOR)

def nest(row):
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(scale, row).result()

def run(kind, method):
    Path(__file__).with_name("network.py").write_text("FACTOR = -1")  # children must not see this
    context, rows = multiprocessing.get_context(method), [Row(1), Row(2)]
    if kind == "loader":
        from torch.utils.data import DataLoader
        return [int(batch) for batch in DataLoader(Rows(), num_workers=1, multiprocessing_context=context)]
    if kind == "joblib":
        from joblib import Parallel, delayed
        return [row.value for row in Parallel(2)(delayed(scale)(row) for row in rows)]
    with context.Pool(1) if kind == "pool" else ProcessPoolExecutor(1, context) as pool:
        return [row.value for row in pool.map(nest if kind == "nested" else scale, rows)]
"""
LOAD = """
import sys, pathlib
from foedus.client_sdk.tasks.entry import load_attribute
print(load_attribute(sys.argv[1], pathlib.Path("study"))(*sys.argv[2:]))
"""


@pytest.mark.slow
@pytest.mark.sample("pool-spawn")
@pytest.mark.parametrize(
    "case", ["pool-spawn", "pool-fork", "executor-forkserver", "nested-spawn", "joblib-spawn", "loader-spawn"]
)
def test_children_run_the_loaded_code(write, tmp_path, case):
    row = "import dataclasses\n@dataclasses.dataclass\nclass Row:\n  value: int"
    write({"my-training.v2.py": CHILDREN, "csv.py": row, "network.py": "FACTOR = 10"})
    assert run_python(tmp_path, "-c", LOAD, "my-training.v2.py:run", *case.split("-")) == "[10, 20]\n"
    assert not (tmp_path / "study" / "__pycache__").exists()
