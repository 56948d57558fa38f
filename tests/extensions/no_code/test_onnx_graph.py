"""ONNX export of tabular models, whose graphs include the preprocessing."""

import json

import foedus
import numpy as np
import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import ConfigError
from foedus.extensions.analytics.profile import find_buckets
from foedus.extensions.no_code.model import TabularModel
from foedus.extensions.no_code.preprocessing import NUM_BUCKETS, Categorical, Classes, Numeric, Preprocessing
from foedus.models.modelfile import write_model

onnxruntime = pytest.importorskip("onnxruntime")


def make_model():
    """Return the model days = 10 + 2 (age - 60) / 10 + 2 [ward is icu] - 1."""
    icu, surgery = find_buckets(np.array(["icu", "surgery"], object), NUM_BUCKETS).tolist()
    features = (Numeric(column="age", centre=60, scale=10), Categorical(column="ward", shares={icu: 0.5, surgery: 0.5}))
    preprocessing = Preprocessing(features=features, target=Numeric(column="days", centre=10, scale=2))
    return TabularModel(preprocessing, [np.array([[1.0], [1.0], [0.0], [0.0]])]).to_model()


def run(folder, **columns):
    return onnxruntime.InferenceSession(folder / "model.onnx").run(None, columns)[0]


def test_missing_values_count_as_usual_and_unlisted_categories_give_nan(tmp_path):
    folder = foedus.export_model(make_model(), tmp_path / "out", onnx=True, categories={"ward": ["ICU", "surgery"]})
    ages, wards = np.array([70, np.nan, 1e9, 60, 60]), np.array(["ICU", "surgery", "surgery", "", "icu"])
    np.testing.assert_allclose(run(folder, age=ages, ward=wards), [13, 9, 49, 9, np.nan])


def test_the_card_names_the_classes(tmp_path):
    target = Classes(column="outcome", labels=("home", "readmitted"))
    preprocessing = Preprocessing(features=(Numeric(column="age", centre=60, scale=10),), target=target)
    model = TabularModel(preprocessing, [np.ones((2, preprocessing.num_outputs))]).to_model()
    assert "| 1 | readmitted |" in (foedus.export_model(model, tmp_path / "out", onnx=True) / "README.md").read_text()


def test_the_command_needs_no_task(tmp_path):
    write_model(tmp_path / "model.safetensors", make_model())
    command = ["task", "export", str(tmp_path / "model.safetensors"), str(tmp_path / "out")]
    assert "only as ONNX" in str(CliRunner().invoke(root, command).exception)
    result = CliRunner().invoke(root, [*command, "--onnx", "--categories", 'ward=icu, surgery,"a,b"', "--json"])
    report = json.loads(result.stdout)["data"]["onnx"]
    assert report["inputs"] == {"age": "float64[batch]", "ward": "string[batch]"}
    assert report["categories"] == {"ward": ["icu", "surgery", "a,b", ""]}


def test_categories_must_be_listed(tmp_path):
    with pytest.raises(ConfigError, match="categories of ward only by hashes"):
        foedus.export_model(make_model(), tmp_path / "out", onnx=True)
    with pytest.raises(ConfigError, match="no categorical column 'age'"):
        foedus.export_model(make_model(), tmp_path / "out", onnx=True, categories={"age": ["1"]})
    misspelt = {"ward": ["icu", "sugery"]}
    foedus.export_model(make_model(), tmp_path / "out", onnx=True, categories=misspelt, warn=(warned := []).append)
    assert warned == ["about 50% of the training rows have a category of 'ward' that is not listed"]


@pytest.mark.parametrize("error", [0.1, np.nan])
def test_an_onnx_graph_with_other_outputs_leaves_no_file(error, tmp_path, monkeypatch):
    predict = TabularModel.predict

    def predict_otherwise(self, columns):
        return {name: values + (error if len(values) == 1 else 0) for name, values in predict(self, columns).items()}

    monkeypatch.setattr(TabularModel, "predict", predict_otherwise)
    with pytest.raises(ConfigError, match=r"differs by .* for batch = 1"):
        foedus.export_model(make_model(), tmp_path / "out", onnx=True, categories={"ward": ["icu", "surgery"]})
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "kind", "classes", "has_dictionary"),
    [
        ("cost", "linear", None, False),
        ("readmitted", "logistic", ["no", "yes"], True),
        ("outcome", "mlp", ["home", "=ward", "intensive care"], False),
    ],
)
def test_a_trained_model_agrees_with_predict(target, kind, classes, has_dictionary, tmp_path):
    from tabular_data import FEATURES, WARDS, make_patients, make_plan, write_sites

    plan = make_plan(target, kind, tabular={"classes": classes} if classes else {}, rounds=5)
    categories = {"ward": list(WARDS)}
    if has_dictionary:
        plan["dictionary"] = {"ward": {"type": "category", "categories": {f"W{name}": [name] for name in WARDS}}}
        plan["dictionary"]["smoker"], categories = {"type": "boolean"}, {}
    model = foedus.simulate_tabular(plan, write_sites(tmp_path, make_patients(3000))).model
    folder = foedus.export_model(model, tmp_path / "out", onnx=True, categories=categories, warn=pytest.fail)
    new = make_patients(200, seed=1)
    new.to_csv(tmp_path / "new.csv", index=False)
    predicted, *probabilities = foedus.predict(model, tmp_path / "new.csv").columns.values()
    numbers = new.assign(smoker=new.smoker == "yes")
    columns = {name: numbers[name].to_numpy(object if name == "ward" else float) for name in FEATURES}
    expected = np.stack(probabilities, axis=1) if classes else predicted
    np.testing.assert_allclose(run(folder, **columns), expected, rtol=1e-5, atol=1e-6)
    assert json.loads((folder / "onnx.json").read_text()).get("labels") == classes
