"""``foedus new``: projects are created without overwriting anything, and run as their READMEs say."""

import csv
import re
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.storage.home import SiteHome
from foedus.errors import ConfigError, StoreError
from foedus.examples.templates.cli import TEMPLATES, create_project, derive_name, new
from foedus.extensions.no_code.plan import TabularPlan
from readme_commands import run_readme


def list_contents(folder):
    return {path.name: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize("template", TEMPLATES)
def test_project_is_named_after_its_folder_and_relies_on_the_default_defences(tmp_path, template):
    folder = tmp_path / "studies" / "Sepsis Study"
    result = CliRunner().invoke(new, [str(folder), "--template", template])
    assert result.exit_code == 0, result.output
    plan = tomllib.loads((folder / ("analysis.toml" if template == "statistics" else "plan.toml")).read_text())
    assert plan["name"] == "sepsis-study"
    if template == "segmentation":  # the noise of DP-SGD would drown its model
        assert (plan.pop("privacy"), plan.pop("aggregator")) == ("none", "robust")
    assert plan.keys().isdisjoint({"protection", "aggregator"})
    assert template in ("statistics", "tabular") or plan.keys() == {"name", "task", "purpose"}
    flags = re.findall("--profile secure|--max-epsilon|--approve-studies", (folder / "README.md").read_text())
    assert set(flags) == ({"--max-epsilon"} if template == "segmentation" else set())
    assert not [name for name, content in list_contents(folder).items() if b"{{name}}" in content]


@pytest.mark.parametrize("template", TEMPLATES)
def test_readme_deploys_with_a_pinned_roster_key_and_blocks_that_can_be_pasted(tmp_path, template):
    create_project(tmp_path, template)
    readme = (tmp_path / "README.md").read_text()
    assert re.search(r"^foedus server invite( [a-z][a-z-]+){3}", readme, re.MULTILINE)  # this creates the roster key
    assert not re.search(r"^foedus \w+ up\b.*\n(?!```)", readme, re.MULTILINE)  # 'up' does not return


@pytest.mark.parametrize("template", TEMPLATES)
def test_git_ignores_the_private_key_of_any_home(tmp_path, template):
    create_project(tmp_path, template)
    assert any(SiteHome(tmp_path / "any").key.match(line) for line in (tmp_path / ".gitignore").read_text().split())


@pytest.mark.parametrize(
    ("template", "data"), [("images", "data/north"), ("segmentation", "data/north"), ("huggingface", "data/north.csv")]
)
def test_the_shared_script_names_the_data_of_its_template(tmp_path, template, data):
    create_project(tmp_path, template)
    (line,) = re.findall(r"^SITES = (.*)", (tmp_path / "train.py").read_text(), re.MULTILINE)
    assert eval(line, {"HERE": tmp_path})["north"] == {"data": tmp_path / data}  # noqa: S307


@pytest.mark.parametrize(("folder", "name"), [('a"b\n', "a-b"), ("研究", "project"), ("x" * 62 + " y", "x" * 62)])
def test_any_folder_gives_a_valid_name(folder, name):
    assert derive_name(Path(folder)) == name


@pytest.mark.parametrize("obstacle", ["file", "dangling link"])
def test_nothing_is_written_if_one_file_exists(tmp_path, obstacle):
    path = tmp_path / "train.py"
    path.write_text("mine") if obstacle == "file" else path.symlink_to(tmp_path / "elsewhere")
    before = list_contents(tmp_path)
    with pytest.raises(ConfigError, match=r"train\.py already exists"):
        create_project(tmp_path, "torch")
    assert list_contents(tmp_path) == before


def test_unrelated_files_are_kept_and_a_failure_leaves_no_files(tmp_path):
    (tmp_path / "data").write_text("mine")  # the Hugging Face template needs a folder of this name
    with pytest.raises(StoreError):
        create_project(tmp_path, "huggingface")
    assert list_contents(tmp_path) == {"data": b"mine"}
    create_project(tmp_path, "torch")
    assert {"data", ".gitignore", "task.py"} <= list_contents(tmp_path).keys()


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("template", ["torch", "huggingface"])
def test_readme_trains_with_all_defences_in_a_simulation_and_a_local_federation(tmp_path, template):
    folder = tmp_path / "study"
    create_project(folder, template)
    if template == "huggingface":
        from huggingface import use_small_model

        use_small_model(folder, tmp_path / "model")
    simulated, local = run_readme(folder)
    assert "uses secure aggregation mode 'committee'" in local
    with (folder / "metrics.csv").open() as file:
        assert {row["num_sites"] for row in csv.DictReader(file)} == {"4"}
    for output in (simulated, local):
        assert re.search(r"ε = (7\.99|8)", output)
        losses = [float(loss) for loss in re.findall(r"^round .*loss ([\d.]+)", output, re.MULTILINE)]
        assert len(losses) == 4
        if template == "torch":
            assert float(re.findall(r"^round 31: accuracy ([\d.]+)", output, re.MULTILINE)[0]) > 0.85
    exact = re.search(r"^exact loss.*: (.*)", simulated, re.MULTILINE)[1].split()
    assert float(exact[-1]) < float(exact[0])
    assert list((folder / "exported").glob("*.safetensors"))


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_segmentation_readme_predicts_masks_after_a_simulation_and_a_local_federation(tmp_path):
    create_project(tmp_path, "segmentation")
    plan = tmp_path / "plan.toml"
    plan.write_text(f"rounds = 8\n{plan.read_text()}")
    simulated, local = run_readme(tmp_path)
    # Eight rounds find the organ, which is half of the mean. The small lesions need the automatic number of rounds.
    assert float(re.findall(r"^round 8: dice ([\d.]+)", simulated, re.MULTILINE)[0]) > 0.35
    assert "uses secure aggregation mode 'committee'" in local
    with (tmp_path / "predictions" / "scores.csv").open() as file:
        scores = [float(row["dice"]) for row in csv.DictReader(file)]
    assert len(scores) == 2 * len(list(tmp_path.glob("predictions/*.nii.gz"))) == 24
    assert sum(scores[::2]) / 12 > 0.7


def test_tabular_plan_is_the_same_with_automatic_settings_stated(tmp_path):
    create_project(tmp_path, "tabular")
    values = tomllib.loads((tmp_path / "plan.toml").read_text())
    stated = values | {"privacy": values["privacy"] | {"tune": "auto"}}
    assert TabularPlan.model_validate(stated) == TabularPlan.model_validate(values)


def test_plan_check_describes_the_tabular_classifier_and_not_its_draft(tmp_path):
    create_project(tmp_path, "tabular")
    result = CliRunner().invoke(root, ["plan", "check", str(tmp_path / "plan.toml"), "--sites", "4"])
    assert result.exit_code == 0, result.output
    assert "ε = 3 (δ = 1e-05)" in result.output
    assert "accuracy, auc" in result.output
    for untrue in ("mae", "noise_multiplier", "training set size"):
        assert untrue not in result.output


@pytest.mark.slow
def test_tabular_readme_predicts_after_a_simulation_and_a_local_federation(tmp_path):
    create_project(tmp_path, "tabular")
    plan = tmp_path / "plan.toml"
    plan.write_text(f"rounds = 3\n{plan.read_text()}")  # the tutorial's test trains for all rounds
    simulated, local = run_readme(tmp_path)
    assert "wrote simulated.safetensors" in simulated
    assert "simulated.csv" in simulated
    assert "statistics of 10 columns" in local.splitlines()[0]
    assert "uses secure aggregation mode 'committee'" in local
    assert "the weakest of 4 sites' ledgers" in local
    with (tmp_path / "metrics.csv").open() as file:
        assert {row["num_sites"] for row in csv.DictReader(file)} == {"4"}
    patients, predictions = (tmp_path / "data" / "new-patients.csv"), (tmp_path / "predictions.csv")
    assert len(predictions.read_bytes().splitlines()) == len(patients.read_bytes().splitlines())
