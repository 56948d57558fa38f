"""Class names in model files, and their comparison."""

from dataclasses import replace

import numpy as np
import pytest
from foedus.core.class_names import locate_names, parse_names
from foedus.errors import ConfigError
from foedus.models.layout import Role, infer_layout
from foedus.models.modelfile import Model, ModelFile, round_bytes, write_model, write_with_labels
from safetensors import safe_open

ARRAYS = {"weight": np.ones((2, 3), np.float32), "base": np.arange(4, dtype=np.float32)}
PLAIN = Model.of(infer_layout(ARRAYS, {"base": Role.FROZEN}), ARRAYS)
NAMES = ("gutartig", "bösartig")


@pytest.mark.parametrize("omit", [(), ("base",)])
def test_names_change_only_the_metadata_of_a_file(tmp_path, omit):
    plain = write_model(tmp_path / "plain", PLAIN, omit=omit)
    write_model(tmp_path / "named", PLAIN.with_labels(NAMES), omit=omit)
    named = ModelFile.open(tmp_path / "named")
    assert named.read().layout.labels == NAMES
    assert (named.layout.digest, named.round_digest()) == (plain.layout.digest, plain.round_digest())
    assert round_bytes(named.layout) == round_bytes(replace(named.layout, labels=()))
    with safe_open(plain.path, "numpy") as file:
        assert "foedus.labels" not in file.metadata()
    assert write_with_labels(named, (), tmp_path / "copy").read_bytes() == plain.path.read_bytes()
    assert write_with_labels(plain, NAMES, plain.path).read_bytes() == named.path.read_bytes()


@pytest.mark.parametrize(
    ("own", "names", "expected"),
    [
        (["Non_Small-cell ", "BENIGN"], ["benign", "non small  cell"], [1, 0]),
        (["A", "a"], ["a", "A"], [1, 0]),
        (["A-", "-1"], ["A", "1"], [None, None]),
        (["crane", "hen", "crane"], ["crane", "hen", "crane"], [0, 1, 2]),
        (["hen", "crane"], ["crane", "hen", "crane"], [1, None]),
    ],
)
def test_names_match_regardless_of_case_and_spacing_but_never_ambiguously(own, names, expected):
    assert locate_names(own, names) == expected


@pytest.mark.parametrize(
    "text", ["[", "[1]", '[""]', '{"a": 0}', '["' + "a" * 600_000 + '"]'], ids=lambda text: text[:8]
)
def test_invalid_names_are_refused(text):
    with pytest.raises(ConfigError, match="class names"):
        parse_names(text)
