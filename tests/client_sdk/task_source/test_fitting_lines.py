"""The search for source lines that fit something to a site's table."""

import pytest
from foedus.client_sdk.task_source.fitting import MAX_QUOTES, quote_fitting
from foedus.client_sdk.task_source.snapshot import read_code


def search(folder, source):
    (folder / "task.py").write_text("import features\n")
    (folder / "features.py").write_text(f"\n{source}\n")
    return quote_fitting(read_code("task.py:task", folder))


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("x = StandardScaler().fit_transform(x)", "foedus.Standardize"),
        ("x = (x - x.mean()) / x.std()", "foedus.Standardize"),
        ("centre = np.mean(x, axis=0)", "foedus.Standardize"),
        ("table = table.fillna(table.mean())", "foedus.Standardize"),
        ("words = sorted(set(text.split()))", "public list"),
        ("table = pd.get_dummies(table)", "public list"),
        ("vectorizer = TfidfVectorizer(max_features=500)", "hash"),
        ("weights = 1 / np.bincount(labels)", "public counts"),
        ("x = PCA(8).fit(x).transform(x)", "public data"),
    ],
)
def test_a_line_of_an_imported_module_is_quoted_with_its_remedy(tmp_path, line, remedy):
    (quote,) = search(tmp_path, line)
    assert quote.startswith(f"features.py, line 2: `{line}`")
    assert remedy in quote


@pytest.mark.parametrize(
    "line",
    [
        "# x = StandardScaler().fit_transform(x)",
        "loss = losses.mean()",
        "pooled = hidden.mean(dim=1)",
        "trainer.fit(model)",
        "scaler = torch.amp.GradScaler()",
        "encoder = OneHotEncoder(categories=[WARDS])",
        "vectorizer = HashingVectorizer()",
        "layer = foedus.Standardize(13)",
    ],
)
def test_ordinary_lines_are_not_quoted(tmp_path, line):
    assert search(tmp_path, line) == []


def test_the_rest_of_many_lines_is_counted(tmp_path):
    assert search(tmp_path, "x /= x.std()\n" * (MAX_QUOTES + 3))[MAX_QUOTES:] == ["Further lines like these: 3."]
