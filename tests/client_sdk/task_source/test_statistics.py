"""A statistic of the site's records must be declared public. Correct programs need no declaration."""

from dataclasses import replace
from textwrap import dedent

import foedus
import joblib
import numpy as np
import pytest
import torch
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.tasks.entry import load_task
from foedus.client_sdk.tasks.survey import survey_task
from foedus.client_sdk.trainer.evaluation import find_private_obstacle
from foedus.errors import CannotLearn
from foedus.plan import Evaluation, ExamplePrivacy, LocalTraining
from sklearn.preprocessing import StandardScaler

# The data and the loss are only read, unless a test trains.
PROGRAM = """\
from collections import Counter
from functools import partial
import foedus, numpy as np, pandas as pd, torch
from sklearn.feature_extraction.text import *
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import *
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

def read(size):
    rng = np.random.default_rng(size)
    rows = {{"age": rng.normal(60, 9, size), "ward": rng.choice(["a", "b"], size), "died": rng.integers(2, size=size)}}
    return pd.DataFrame(rows)

def make_task(size=200):
    table = read(size)
    x, y = table[["age"]].to_numpy(), torch.tensor(table.died)
    w, model = torch.ones(2), lambda: nn.Linear(1, 2)
    dataset = lambda: TensorDataset(torch.tensor(np.array(x)).float(), y)
    def loss(model, batch):
        return (F.cross_entropy(model(batch[0]), batch[1], reduction="none") * w[batch[1]]).mean()
{lines}
    return foedus.TorchTask(name="t", model=model, loss=loss, train_data=dataset)
"""
FIRST_LINE = 24
HELPERS = """
import torch
def balance(targets):
    return len(targets) / torch.bincount(targets)
def standardize(values):
    return (values - values.mean()) / values.std()
"""
IN_DATASET = """
class Rows(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows = rows
    def __getitem__(self, index):
        row = self.rows[index]
        return {}
dataset = lambda: Rows(x)
"""
IN_MODEL = """
class Net(nn.Linear):
    def __init__(self, values):
        super().__init__(1, 2)
        {}
model = partial(Net, w)
loss = lambda model, batch: (model(batch[0]) * model.factors).mean()
"""

WEIGHTS = [
    "w = len(y) / torch.bincount(y)",
    "w = [1.0, float((y == 0).sum() / (y == 1).sum())]",
    "rate = y.float().mean().item()\nw = (rate, 1 - rate)",
    "positives = sum(y.tolist())\nw = [1, (len(y) - positives) / positives]",
    "w = [1 / y.tolist().count(label) for label in (0, 1)]",
    "counts = Counter(y.tolist())\nw = {label: 1 / count for label, count in counts.items()}",
    "counts = Counter()\nfor label in y:\n    counts.update([int(label)])\nw = [1 / counts[0], 1 / counts[1]]",
    "counts = [0, 0]\nfor label in y:\n    counts[label] += 1\nw = 1 / torch.tensor(counts)",
    "w = table.died.value_counts(normalize=True).sort_index().to_numpy()[::-1]",
    "dead = table[table.died == 1]\nw = [1, len(table) / len(dead)]",
    "_, counts = np.unique(y, return_counts=True)\nw = counts ** -0.5",
    "w[1] = (1 - y).sum() / y.sum()",
    "from sklearn.utils import compute_sample_weight\nw = compute_sample_weight('balanced', y)",
    "global W\nW = 1 / y.bincount()\nloss = lambda model, batch: (model(batch[0]) * W).mean()",
    "loss = lambda model, batch: (model(batch[0]) / y.bincount()).mean()",
    "import helpers\nw = helpers.balance(y)",
    "from helpers import balance\ndataset = lambda: TensorDataset(x, y, balance(y)[y])",
    "w = 1 / y.bincount()" + IN_MODEL.format("self.factors = values"),
    "w = 1 / y.bincount()" + IN_MODEL.format("self.register_buffer('factors', values, persistent=False)"),
    """
    class Focal(nn.Module):
        def __init__(self, alpha):
            super().__init__()
            self.alpha = alpha
        def forward(self, model, batch):
            return (self.alpha * model(batch[0])).mean()
    loss = Focal(alpha=1 - float(table.died.mean()))
    """,
]
SCALERS = [
    "x = StandardScaler().fit_transform(x)",
    "scaler = MinMaxScaler()\nscaler.fit(x[:100])\nx = scaler.transform(x)",
    "x = make_pipeline(SimpleImputer(), RobustScaler()).fit(x).transform(x)",
    "x = (x - x.mean(0)) / x.std(0)",
    "x = x - np.nanmedian(x, axis=0)",
    "x = x / x.max()",
    "x = np.clip(x, None, np.percentile(x, 99))",
    "x = table.fillna(table.median(numeric_only=True))",
    "for name in ['age']:\n    table[name] = table[name] / table[name].std()\nx = table",
    "for j in range(x.shape[1]):\n    x = x / x[:, j].std()",
    "from helpers import standardize\nx = standardize(x)",
    "model = lambda: nn.Sequential(foedus.Standardize(1).fit(x), nn.Linear(1, 2))",
    "w = x.std(0)" + IN_MODEL.format("self.register_buffer('factors', values)"),
    IN_DATASET.format("row - self.rows.mean(0)"),
]
VOCABULARIES = [
    "x = pd.get_dummies(table.ward)",
    "x = table.ward.astype('category').cat.codes",
    "x = LabelEncoder().fit_transform(table.ward)",
    "x = OneHotEncoder().fit_transform(table[['ward']])",
    "x = TfidfVectorizer(analyzer='char').fit_transform(table.ward)",
    "index = {word: i for i, word in enumerate(sorted(set(table.ward)))}\nx = table.ward.map(index)",
    "words = sorted({word for text in table.ward for word in text})\nx = [words.index(word) for word in table.ward]",
    "index = {}\nfor word in table.ward:\n    index.setdefault(word, len(index))\nx = table.ward.map(index)",
    "top = [word for word, _ in Counter(table.ward).most_common(9)]\nx = table.ward.isin(top)",
]
CORRECT = [
    "w = torch.tensor([1.0, 19.0])",
    "counts = torch.tensor([950.0, 50.0])\nw = counts.sum() / counts\nw /= w.mean()",
    "print(np.bincount(y), x.mean(0))\ntable.died.value_counts()",
    "w = 1 / y.bincount()\nloss = lambda model, batch: F.cross_entropy(model(batch[0]), batch[1], weight=w)",
    "own = nn.CrossEntropyLoss(1 / y.bincount())\nloss = lambda model, batch: own(model(batch[0]), batch[1])",
    "def load():\n    return x, 1 / y.bincount()\nx, unused = load()",
    "loss = lambda model, batch: (model(batch[0]) * batch[1]).sum() / batch[1].sum() / len(y)",
    "loss(model(), dataset()[:4])",
    "model = lambda: nn.Linear(x.shape[1], int(y.max()) + 1)",
    "model = lambda: nn.Linear(1, len(np.unique(y)))",
    "x = (x - 60) / 9",
    "x = x - x.mean(axis=1, keepdims=True)",
    "x = np.stack([(row - row.mean()) / row.max() for row in x])",
    "from helpers import standardize\nx = [standardize(x.T[i]) for i in range(len(x.T))]",
    "def average(rows):\n    return [rows[table.ward == one].mean(0) for one in set(table.ward)]\nx = average(x)",
    "x = table.groupby('ward').mean()",
    "wards = table.ward.unique()\nx = table[table.ward.isin(wards[:1])]",
    "y = LabelEncoder().fit_transform(table.died)",
    "classes = sorted(set(table.died))\ny = [classes.index(one) for one in table.died]",
    "x = StandardScaler().fit(pd.read_csv('public.csv')).transform(table[['age']])",
    "model = lambda: nn.Sequential(foedus.Standardize(1).fit(pd.read_csv('public.csv')), nn.Linear(1, 2))",
    "import joblib\nx = joblib.load('scaler.joblib').transform(x)",
    "dataset = lambda: transformers.AutoTokenizer.from_pretrained('bert')(list(table.ward))",
    "x = HashingVectorizer().fit_transform(table.ward)",
    "x = OneHotEncoder(categories=[['a', 'b']]).fit_transform(table[['ward']])",
    "x = pd.get_dummies(pd.Categorical(table.ward, categories=['a', 'b']))",
    "x = pd.get_dummies(table.ward).reindex(columns=['a', 'b'])",
    IN_DATASET.format("(row - row.mean()) / row.std()"),
    "from helpers import standardize" + IN_DATASET.format("standardize(row)"),
]


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    joblib.dump(StandardScaler().fit([[50], [70]]), "scaler.joblib")
    (tmp_path / "public.csv").write_text("age\n50\n70\n")
    (tmp_path / "helpers.py").write_text(HELPERS)

    def load(lines, **parameters):
        body = "\n".join(f"    {line}" for line in dedent(lines).strip().splitlines())
        (tmp_path / "program.py").write_text(PROGRAM.format(lines=body))
        return load_task("program.py:make_task", parameters, tmp_path)

    return load


def make_job():
    privacy, training = ExamplePrivacy(noise_multiplier=1, clip_norm=1), LocalTraining(steps=1, batch_size=50)
    return TrainingJob(run="r", round=1, site="s", seed=0, training=training, privacy=privacy)


@pytest.mark.parametrize(
    ("kind", "lines"),
    [
        *(("weights", lines) for lines in WEIGHTS),
        *(("scaler", lines) for lines in SCALERS),
        *(("vocabulary", lines) for lines in VOCABULARIES),
    ],
)
def test_a_statistic_of_the_records_is_found(load, kind, lines):
    task = load(lines)
    assert task.private_statistic.kind == kind
    flag = "public_class_weights" if kind == "weights" else "public_preprocessing"
    assert replace(task, **{flag: True}).private_statistic is None


@pytest.mark.parametrize("lines", CORRECT)
def test_a_correct_program_needs_no_declaration(load, lines):
    assert load(lines).private_statistic is None


@pytest.mark.parametrize(("lines", "fix"), [(WEIGHTS[0], "public_class_weights"), (SCALERS[0], "foedus.Standardize")])
def test_a_statistic_stops_private_work_until_it_is_declared(load, lines, fix):
    task = load(lines)
    with pytest.raises(CannotLearn, match=f"program.py, line {FIRST_LINE}") as caught:
        task.private_terms(make_job())
    assert fix in caught.value.hint
    assert fix in find_private_obstacle(task, Evaluation())
    assert fix in survey_task(task).notes.questions[0]
    declared = replace(task, public_class_weights=True, public_preprocessing=True)
    declared.private_terms(make_job())
    assert "preprocessing depends on no record" in survey_task(declared).notes.facts[0]


def test_public_class_weights_do_not_declare_a_scaler(load):
    assert replace(load(SCALERS[0]), public_class_weights=True).private_statistic.kind == "scaler"


def test_a_loss_that_replaces_the_tasks_own_is_searched():
    labels = torch.randint(2, (9,))
    task = foedus.TorchTask(name="t", model=torch.nn.PReLU, loss=None, train_data=lambda: labels)
    changed = replace(task, loss=lambda model, batch: model(batch).mean() / labels.sum())
    assert (task.private_statistic, changed.private_statistic.kind) == (None, "weights")


def test_a_study_of_unequal_sites_is_refused_only_with_counted_weights(load):
    def simulate(lines):
        sites = {f"site-{size}": load(lines, size=size) for size in (400, 900, 2500)}
        return foedus.simulate(sites, {"name": "t", "task": "t"}, rounds=3, privacy={"target_epsilon": 8})

    with pytest.raises(foedus.FoedusError, match="computes class weights"):
        simulate(WEIGHTS[0])
    assert np.isfinite(simulate(CORRECT[0]).verdict.epsilon)
