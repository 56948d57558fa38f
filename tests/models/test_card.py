"""Model cards, read back by huggingface_hub and by a CommonMark parser."""

import hashlib

import foedus
import huggingface_hub
import pytest
import torch
from foedus.models.card import ModelCard, Table, locate_card, write_card
from foedus.models.modelfile import write_model
from markdown_it import MarkdownIt

TEXTS = [
    *("no", "1e3", "---", "1. first", "2)", "- item", "> quote", "# title #", "a | b \\| c", "a: b # 'c' \"d\""),
    *("<b>x</b> &amp; <!--", "![x](y) [z]: w", "*a* _b_ __c__ d_e ~~f~~ `g`", "{{ x }} ε ≤ 8 肺炎 🫁", "end\\"),
]


@pytest.mark.parametrize("text", TEXTS)
def test_user_text_stays_text(text):
    sections = {text: [text, Table([text], [[text]])]}
    metrics = {text: {"value": 1e-5, "low": 0, "high": 1e21}, "undefined": {"value": float("nan")}}
    card = huggingface_hub.ModelCard(ModelCard(name=text, sections=sections, metrics=metrics, task=text).render())
    [result] = card.data.eval_results
    assert (card.data.model_name, result.metric_type, result.task_type) == (text, text, text)
    assert (result.metric_value, result.metric_args["low"], result.metric_args["high"]) == (1e-5, 0, 1e21)
    tokens = MarkdownIt().enable(["table", "strikethrough"]).parse(card.text)
    assert [(one.type, one.content) for token in tokens for one in token.children or ()] == [("text", text)] * 5


def test_line_breaks_add_no_key_or_heading():
    text = "a\n---\nlicense: mit\n\n# b\x85\u2028\0"
    card = ModelCard(name=text, sections={"Purpose": [text]}, metrics={text: {"value": 1}})
    loaded = huggingface_hub.ModelCard(card.render())
    assert set(loaded.data.to_dict()) == {"tags", "model-index"}
    assert [one.tag for one in MarkdownIt().parse(loaded.text) if one.nesting == 1] == ["h1", "h2", "p"]


@pytest.mark.parametrize("edit", [lambda old: old + b"more", lambda old: old.replace(b"two", b"2"), lambda _: b"\xff"])
def test_only_an_unedited_card_is_replaced(tmp_path, edit):
    model, path = tmp_path / "model", tmp_path / "model.md"
    for name in ("one", "two"):
        assert not write_card(model, ModelCard(name=name, sections={}))
        assert f"# {name}" in path.read_text()
    edited = edit(path.read_bytes())
    path.write_bytes(edited)
    assert "was kept" in write_card(model, ModelCard(name="three", sections={}))
    assert path.read_bytes() == edited


def test_an_export_has_the_edited_card_of_its_own_model_only(tmp_path):
    task = foedus.TorchTask(
        name="dose",
        model=lambda: torch.nn.Linear(3, 2),
        loss=lambda model, batch: model(batch).mean(),
        train_data=lambda: torch.zeros(4, 3),
    )
    file = write_model(tmp_path / "model.safetensors", task.initial(0))
    write_card(file.path, ModelCard(name="study", sections={}, sha256=file.digest(), metrics={"auc": {"value": 0.8}}))
    edited = huggingface_hub.ModelCard.load(locate_card(file.path))
    edited.data.license = "mit"
    edited.save(locate_card(file.path))
    folder = foedus.export_model(file.path, tmp_path / "own", task)
    card = huggingface_hub.ModelCard.load(folder / "README.md")
    assert (card.data.license, card.data.eval_results[0].metric_value) == ("mit", 0.8)
    assert hashlib.sha256((folder / "model.safetensors").read_bytes()).hexdigest() in card.text

    write_model(file.path, task.initial(1).with_labels(["benign", "malignant"]))
    warnings = []
    folder = foedus.export_model(file.path, tmp_path / "other", task, warn=warnings.append)
    card = huggingface_hub.ModelCard.load(folder / "README.md")
    assert card.data.eval_results is None
    assert "| 1 | malignant |" in card.text
    assert "does not name the digest" in warnings[0]


def test_a_card_that_cannot_be_written_is_only_a_warning(tmp_path):
    assert "no model card" in write_card(tmp_path / ("a" * 254), ModelCard(name="long", sections={}))
