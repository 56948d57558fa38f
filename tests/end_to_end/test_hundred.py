"""``foedus demo hundred`` on real processes, with ten sites and a small model."""

import json
import subprocess
import sys
from collections import Counter

import huggingface as hf
import pytest
import torch
import transformers
from foedus.examples.hundred.data import NUM_CHAPTERS, divide, load_diagnoses
from foedus.examples.hundred.model import SharedBase
from safetensors.torch import load_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def splits():
    return load_diagnoses()


@pytest.fixture(scope="module")
def bert(splits, tmp_path_factory):
    """A stand-in for a pretrained model: a word's embedding lies near that of its most frequent chapter."""
    chapters = {}
    for text, chapter in splits["train"]:
        for word in filter(str.isalpha, text.split()):
            chapters.setdefault(word, Counter())[chapter] += 1
    words, folder = sorted(chapters), tmp_path_factory.mktemp("bert")
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2, "num_hidden_layers": 1}
    model = transformers.BertModel(transformers.BertConfig(vocab_size=4 + len(words), **sizes))
    with torch.no_grad():
        for embedding, word in zip(model.embeddings.word_embeddings.weight[4:], words, strict=True):
            embedding[chapters[word].most_common(1)[0][0]] = 1.0
    model.save_pretrained(folder)
    hf.make_tokenizer(words).save_pretrained(folder)
    return folder


def run_demo(bert, folder, *options):
    options = ["--sites", "10", "--model", bert, "--rounds", "2", "--keep", folder, *options]
    command = [sys.executable, "-m", "foedus", "demo", "hundred", *options, "--json-file", folder.with_suffix(".json")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    result = json.loads(folder.with_suffix(".json").read_text())
    assert f"{result['accuracy']['federated']:.3f}" in done.stdout
    return result


def test_sites_are_unequal_and_non_iid_and_hold_no_test_text(splits):
    sites = divide(splits["train"], 100, seed=0)
    assert sorted(row for rows in sites.values() for row in rows) == sorted(splits["train"])
    assert not {text.lower() for text, _ in splits["train"]} & {text.lower() for text, _ in splits["test"]}
    assert max(map(len, sites.values())) > 5 * min(map(len, sites.values()))
    assert sum(len({chapter for _, chapter in rows}) for rows in sites.values()) < 0.75 * 100 * NUM_CHAPTERS


def test_modules_share_frozen_weights_and_compute_the_pretrained_model(bert):
    base = SharedBase(str(bert))
    first, second = base.build(), base.build()
    for one, other in zip(first.parameters(), second.parameters(), strict=True):
        assert (one is other) != one.requires_grad
    # With a single token, averaging before the last block changes nothing.
    tokens, mask = torch.tensor([[7, 0]]), torch.tensor([[1, 0]])
    expected = transformers.BertModel.from_pretrained(bert)(tokens[:, :1]).last_hidden_state[:, 0]
    first.classifier.head = torch.nn.Identity()
    torch.testing.assert_close(first(tokens, mask), expected)


def test_masked_rounds_survive_dropouts_and_beat_a_site_alone(bert, tmp_path):
    result = run_demo(bert, tmp_path / "kept")
    assert result["protection"] == "masks"
    assert result["accuracy"]["alone"] < result["accuracy"]["federated"]
    assert 7.9 < result["epsilon"] <= 8
    assert "round_failed" not in (tmp_path / "kept" / "server.log").read_text()
    (first,), (second,) = (one["missing"] for one in result["rounds"])
    assert first != second  # so the first dropout has come back
    for one in result["rounds"]:
        assert one["num_updates"] == 9
        assert one["up_bytes"] > 9 * result["trained_bytes"]
        assert one["sites_memory_bytes"] > one["server_memory_bytes"] > 0
    adapters = [tensor for name, tensor in load_file(tmp_path / "kept/model.safetensors").items() if "lora_B" in name]
    assert len(adapters) == 2
    assert all(tensor.any() for tensor in adapters)


def test_committee_withstands_attackers(bert, tmp_path):
    result = run_demo(bert, tmp_path / "kept", "--attackers", "2")
    assert (result["protection"], result["aggregator"]) == ("committee", "agreement")
    assert not set(result["attackers"]) & {site for one in result["rounds"] for site in one["missing"]}
    assert result["accuracy"]["federated"] > 0.15


def test_attackers_ruin_the_mean(bert, tmp_path):
    result = run_demo(bert, tmp_path / "kept", "--attackers", "2", "--aggregator", "mean")
    assert len(result["attackers"]) == 2
    assert result["accuracy"]["federated"] < 0.15
