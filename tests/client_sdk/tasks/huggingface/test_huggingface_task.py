"""``huggingface_task`` against transformers' own losses, computed on one unpadded example at a time."""

import copy
import json
import math
import shutil
from functools import partial

import datasets
import foedus
import huggingface as hf
import numpy as np
import pandas
import peft
import pytest
import torch
import transformers
from foedus import huggingface_task
from foedus.client_sdk.losses import ClassificationLoss
from foedus.client_sdk.tasks.huggingface.independence import INDEPENDENT_TYPES
from foedus.client_sdk.tasks.huggingface.lora import freeze_lora_a
from foedus.client_sdk.tasks.interchange.export import export_model
from foedus.client_sdk.training.conversion import load_model
from foedus.core.class_names import use_labels
from foedus.errors import ConfigError, FoedusError

WORDS = ["no", "chest", "pain", "fever", "cough", "since", "noon", "take", "rest", "##s", "##ing"]
LABELS = ["routine", "urgent", "other"]
TAGS = ["O", "SYMPTOM", "TIME"]
ROWS = [
    {"text": "no fever", "label": "routine", "note": "rest"},
    {"text": "chest pains since noon coughing since noon", "label": "urgent", "note": "take rest no coughing"},
    {"text": "cough", "label": "other", "note": "take rest"},
]
TAGGED = [
    {"text": ["chest", "pains", "since", "noon"], "labels": ["SYMPTOM", "SYMPTOM", "O", "TIME"]},
    {"text": ["coughing"], "labels": [1]},
]


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """Checkpoints like those on the Hub: the encoder has no head and no pooler, and the decoders no padding token."""
    torch.manual_seed(0)
    wide = {"initializer_range": 0.3}  # so that the outputs depend on the inputs
    models = {
        "bert": transformers.BertModel(hf.build_base("bert", num_labels=2, **wide).config, add_pooling_layer=False),
        "gpt2": hf.build_base("gpt2", pad_token_id=None, **wide),
        "llama": hf.build_base("llama", pad_token_id=None, **wide),
        "t5": hf.build_base("t5"),
        "vit": hf.build_base("vit", num_labels=7),
    }
    root = tmp_path_factory.mktemp("models")
    for name, model in models.items():
        model.save_pretrained(root / name)
        if name != "vit":
            hf.make_tokenizer(WORDS, bert=name in ("bert", "t5")).save_pretrained(root / name)
    return {name: root / name for name in models}


@pytest.fixture
def classify(folders):
    defaults = {"name": "case", "model": folders["bert"], "objective": "classification", "labels": LABELS}
    return partial(huggingface_task, **defaults, train_data=ROWS)


def ids(text):
    special = {"<": 1, ">": 2}
    return [special.get(token) or 4 + WORDS.index(token) for token in text.split()]


def read(task):
    examples = task.train_data()
    return [examples[index] for index in range(len(examples))]


TEXTS = ["no fever", "chest pain ##s since noon cough ##ing since noon", "cough"]
NOTES = ["rest", "take rest no cough ##ing", "take rest"]
IMAGES = hf.examples("vit", 3)
# Arguments of the task, and the inputs and labels that transformers should see.
CASES = {
    "classification": (
        ("bert", "classification", ROWS, {"labels": LABELS}),
        [{"input_ids": ids(f"< {text} >"), "labels": label} for label, text in enumerate(TEXTS)],
    ),
    "decoder-classification": (
        ("gpt2", "classification", ROWS, {"labels": LABELS}),
        [{"input_ids": ids(f"< {text}"), "labels": label} for label, text in enumerate(TEXTS)],
    ),
    "pairs": (
        ("bert", "classification", ROWS, {"labels": LABELS, "text": ["text", "note"]}),
        [{"input_ids": ids(f"< {TEXTS[label]} > {NOTES[label]} >"), "labels": label} for label in range(3)],
    ),
    "images": (("vit", "image-classification", IMAGES, {"labels": LABELS}), IMAGES),
    "tokens": (
        ("bert", "token-classification", TAGGED, {"labels": TAGS}),
        [
            {"input_ids": ids("< chest pain ##s since noon >"), "labels": [-100, 1, 1, -100, 0, 2, -100]},
            {"input_ids": ids("< cough ##ing >"), "labels": [-100, 1, -100, -100]},
        ],
    ),
    "causal": (
        ("llama", "causal-lm", ROWS, {}),
        [{"input_ids": ids(f"< {text} >"), "labels": ids(f"< {text} >")} for text in TEXTS],
    ),
    "completion": (
        ("gpt2", "causal-lm", ROWS, {"target": "note"}),
        [
            {"input_ids": ids(f"< {text} {note} >"), "labels": [-100] * len(ids(f"< {text}")) + ids(f"{note} >")}
            for text, note in zip(TEXTS, NOTES, strict=True)
        ],
    ),
    "seq2seq": (
        ("t5", "seq2seq", ROWS, {"target": "note"}),
        [{"input_ids": ids(f"< {t} >"), "labels": ids(f"< {n} >")} for t, n in zip(TEXTS, NOTES, strict=True)],
    ),
}


def make_case(folders, case, **changes):
    (model, objective, rows, options), expected = CASES[case]
    arguments = {"model": folders[model], "train_data": rows, "test_data": rows} | options | changes
    return huggingface_task(name="case", objective=objective, **arguments), expected


def run_alone(model, example):
    return model(**{key: torch.as_tensor(value)[None] for key, value in example.items()})


def assert_losses_match(task, expected):
    model = task.fresh().eval()
    losses = task.loss.per_example(model, task.collate(read(task)))
    torch.testing.assert_close(losses, torch.stack([run_alone(model, example).loss for example in expected]))


@pytest.mark.parametrize("case", CASES)
def test_losses_and_metrics_equal_those_of_each_example_alone(folders, case):
    task, expected = make_case(folders, case, evaluation_batch_size=2)
    assert_losses_match(task, expected)
    model, losses, hits, nats = task.fresh().eval(), [], [], 0.0
    for example in expected:
        output, labels = run_alone(model, example), np.atleast_1d(example["labels"])
        guesses = np.atleast_1d(output.logits[0].argmax(-1))
        if case in ("causal", "completion"):
            guesses, labels = guesses[:-1], labels[1:]
        losses.append(output.loss.item())
        hits += list((guesses == labels)[labels != -100])
        nats += losses[-1] * (labels != -100).sum()
    reference = {"loss": np.mean(losses), "accuracy": np.mean(hits)}
    if case in ("causal", "completion", "seq2seq"):
        reference["perplexity"] = math.exp(nats / len(hits))
    metrics = task.evaluate(task.initial(0)).metrics
    assert {name: metrics[name] for name in reference} == pytest.approx(reference, rel=1e-4)
    assert ("auc" in metrics) == (case not in ("tokens", "causal", "completion", "seq2seq"))


@pytest.mark.slow
@pytest.mark.parametrize("case", ["classification", "tokens", "completion", "seq2seq"])
def test_tokenized_rows_need_no_tokenizer(folders, tmp_path, case):
    original, expected = make_case(folders, case)
    original.fresh().save_pretrained(tmp_path)
    rows = datasets.Dataset.from_list([example | {"patient": "P1"} for example in expected])
    task, _ = make_case(folders, case, model=tmp_path, train_data=rows, target=None)
    assert_losses_match(task, expected)
    assert task.collate.tokenizer is None
    with pytest.raises(ConfigError, match="no tokenizer"):
        read(make_case(folders, case, model=tmp_path)[0])


def test_padding_in_tokenized_rows_is_not_a_target(folders):
    rows = [{"input_ids": ids("< no fever > > >"), "attention_mask": [1, 1, 1, 1, 0, 0]}]
    task, expected = make_case(folders, "causal", train_data=rows)
    assert_losses_match(task, expected[:1])


@pytest.mark.slow
@pytest.mark.parametrize("kind", [peft.PromptTuningConfig, peft.PrefixTuningConfig])
@pytest.mark.parametrize("case", ["completion", "seq2seq"])
def test_virtual_tokens(folders, kind, case):
    assert_losses_match(*make_case(folders, case, peft_config=kind(num_virtual_tokens=3)))


def test_long_rows_are_truncated_and_keep_their_target(folders, classify):
    long = [{"text": "no " * 50 + "cough", "label": 0, "note": "take rest"}]
    assert len(read(classify(train_data=long))[0]["input_ids"]) == 32  # the model's positions
    assert classify(max_length=20).collate(read(classify(train_data=long, max_length=20)))["input_ids"].shape == (1, 20)
    (example,) = read(make_case(folders, "completion", train_data=long, max_length=6)[0])
    assert example["input_ids"].tolist() == ids("< no cough take rest >")
    assert example["labels"].tolist() == [-100] * 3 + ids("take rest >")


@pytest.mark.parametrize(("prompt", "note"), [(1, 200), (200, 1), (200, 200)])
def test_truncation_leaves_a_target_and_a_prompt(folders, prompt, note):
    rows = [{"text": "no " * prompt, "note": "rest " * note}]
    (example,) = read(make_case(folders, "completion", train_data=rows, max_length=16)[0])
    assert len(example["labels"]) == 16
    assert example["labels"][0] == -100
    assert (example["labels"] == ids("rest")[0]).sum() >= min(note, 8)


def test_texts_are_padded_to_a_few_lengths(classify):
    collate, lengths = classify(max_length=500).collate, range(1, 501)
    padded = [collate([{"input_ids": torch.ones(length)}])["input_ids"].shape[1] for length in lengths]
    assert sorted(set(padded)) == [*range(16, 129, 16), 160, 192, 224, 256, 320, 384, 448, 500]
    assert all(
        length <= longer <= max(length + 15, 1.25 * length) for length, longer in zip(lengths, padded, strict=True)
    )


def test_every_form_of_data_gives_the_same_examples(classify):
    table = datasets.Dataset.from_list(ROWS)
    forms = [
        table,
        lambda: table.with_format("torch"),
        table.class_encode_column("label"),  # numbered alphabetically, unlike LABELS
        table.to_iterable_dataset(),
        pandas.DataFrame(ROWS, index=[5, 3, 9]),
        [row | {"label": value} for row, value in zip(ROWS, [np.int64(0), 1.0, " other "], strict=True)],
    ]
    expected = classify().collate(read(classify()))
    assert expected["labels"].tolist() == [0, 1, 2]
    for form in forms:
        task = classify(train_data=form)
        torch.testing.assert_close(task.collate(list(iter(task.train_data()))), expected)


def test_micro_batch_size_also_limits_evaluation_and_dp_sgd(classify):
    task = classify(micro_batch_size=2)
    assert (task.evaluation_batch_size, task.examples_at_once) == (2, 2)


@pytest.mark.slow
def test_stream_trains_like_a_list(classify):
    def train(rows):
        sites = {"site": classify(train_data=rows, model_options={"classifier_dropout": 0.0})}
        return foedus.simulate(sites, rounds=1, training={"epochs": 1, "learning_rate": 0.1}).model.trainable_D

    np.testing.assert_allclose(train(datasets.Dataset.from_list(ROWS).to_iterable_dataset()), train(ROWS), atol=1e-5)


def test_classes_may_come_from_the_config(classify):
    task = classify(labels=None, model_options={"id2label": dict(enumerate(LABELS))})
    assert task.collate(read(task))["labels"].tolist() == [0, 1, 2]
    assert task.fresh().classifier.out_features == 3


def test_numeric_labels_are_names_not_indices(classify):
    rows = [{"text": "cough", "label": label} for label in (1, "2", 3.0, 0)]
    examples = classify(train_data=rows, labels=[1, 2, 3]).train_data()
    assert [int(examples[index]["labels"]) for index in range(3)] == [0, 1, 2]
    with pytest.raises(ValueError, match="the label 0 is not one of"):
        examples[3]


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"text": "cough", "label": "Urgent!"}, "'Urgent!' is not one of"),
        ({"text": "cough", "label": -1}, "-1 is not one of"),
        ({"text": "cough", "label": math.nan}, "nan is not one of"),
        ({"text": None, "label": 0}, "column 'text' holds a NoneType"),
        ({"Text": "cough", "label": 0}, "did you mean Text"),
        ({"input_ids": [], "label": 0}, "at least one token"),
        (("cough", 0), "expected a mapping"),
    ],
)
def test_error_about_a_row_is_of_a_kind_that_stays_at_the_site(classify, row, message):
    with pytest.raises(ValueError, match=message) as raised:
        read(classify(train_data=[row]))
    assert not isinstance(raised.value, FoedusError)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"objective": "clasification"}, "no objective"),
        ({"labels": set(LABELS)}, "labels is a set"),
        ({"labels": "label"}, "labels is a str"),
        ({"labels": ["a", "a"]}, "each once"),
        ({"objective": "causal-lm"}, "has no classes"),
        ({"max_length": 64}, "at most 32 tokens"),
        ({"loss": hf.model_loss}, "expected a PerExampleLoss"),
        ({"frozen_a": True}, "needs a model with LoRA"),
        ({"frozen_a": True, "peft_config": peft.LoraConfig(use_dora=True)}, "DoRA"),
        ({"train_data": {"train": ROWS}}, "expected a collection of rows"),
        ({"train_data": iter(ROWS)}, "only once"),
        ({"model": lambda: torch.nn.Linear(1, 1)}, "expected a transformers or peft model"),
        ({"model": partial(hf.build, "bert", num_labels=5)}, "5 outputs"),
        ({"model": partial(hf.build, "bert", id2label=dict(enumerate(LABELS[::-1])))}, "in another order"),
        ({"objective": "causal-lm", "labels": None}, "attends to later tokens"),
        ({"model": "./no/such/folder"}, "cannot load"),
    ],
)
def test_invalid_arguments(classify, changes, message):
    def use():
        task = classify(**changes)
        return task.layout(), read(task)

    with pytest.raises(ConfigError, match=message):
        use()


def test_builder_and_module(folders):
    module = hf.build("t5+lora")
    for model in (partial(hf.build, "t5+lora"), module):
        task, expected = make_case(folders, "seq2seq", model=model, tokenizer=folders["t5"], frozen_a=True)
        assert_losses_match(task, expected)
        assert all("lora_B" in name for name, value in task.fresh().named_parameters() if value.requires_grad)
    assert any("lora_A" in name for name, value in module.named_parameters() if value.requires_grad)


def test_only_known_code_is_declared_independent(classify, tmp_path):
    transformers.IBertConfig().save_pretrained(tmp_path)
    weighted = ClassificationLoss(weight=torch.ones(3))
    assert classify(loss=weighted).example_losses == weighted.per_example
    assert classify(model=tmp_path).example_losses is None
    assert classify(model=partial(hf.build, "bert")).example_losses is None
    assert classify(model=partial(hf.build, "bert"), independent_examples=True).example_losses is not None


def test_own_loss_is_batched_only_if_declared_independent(classify):
    class Balanced(ClassificationLoss):  # each weight depends on the labels of the other examples
        def compute(self, outputs, targets):
            return super().compute(outputs, targets) / targets.bincount()[targets]

    assert classify(loss=Balanced()).example_losses is None
    assert classify(loss=Balanced(), independent_examples=True).example_losses is not None


@pytest.mark.parametrize(
    ("model_type", "settings", "options", "batched"),
    [
        ("t5", {"dtype": "bfloat16"}, {}, True),
        ("t5", {"dtype": "float16"}, {}, False),
        ("t5", {"dtype": "float16"}, {"dtype": torch.float32}, True),
        ("bart", {}, {"dtype": torch.float16}, False),
        ("bart", {"encoder_layerdrop": 0.1}, {}, False),
        ("llama", {}, {}, True),
        ("llama", {"rope_scaling": {"rope_type": "linear", "factor": 2.0}}, {}, True),
        ("llama", {"rope_scaling": {"rope_type": "dynamic", "factor": 2.0}}, {}, False),
        ("llama", {"rope_scaling": {"type": "dynamic", "factor": 2.0}}, {}, False),
        ("llama", {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0}}, {}, False),
        ("llama", {"rope_variants": {"local": {"kind": "unheard-of"}}}, {}, False),
        ("bert", {"dtype": "float16"}, {}, True),
    ],
)
def test_settings_that_couple_a_batch_are_not_batched(classify, tmp_path, model_type, settings, options, batched):
    transformers.AutoConfig.for_model(model_type, **settings).save_pretrained(tmp_path)
    assert (classify(model=tmp_path, model_options=options).example_losses is not None) == batched


def test_float16_weights_of_a_t5_that_states_no_dtype_are_widened(folders, tmp_path):
    hf.build_base("t5").half().save_pretrained(tmp_path)
    settings = json.loads((tmp_path / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(settings | {"dtype": None}))
    task, _ = make_case(folders, "seq2seq", model=tmp_path)
    assert task.example_losses is not None
    assert {parameter.dtype for parameter in task.fresh().parameters()} == {torch.float32}


@pytest.mark.parametrize("theta", [10_000.0, 500_000.0])
def test_rotary_settings_saved_by_version_5_are_used_or_refused(folders, tmp_path, theta):
    shutil.copytree(folders["llama"], tmp_path, dirs_exist_ok=True)
    settings = json.loads((tmp_path / "config.json").read_text())
    settings = {key: value for key, value in settings.items() if not key.startswith("rope_")}
    settings["rope_parameters"] = {"rope_type": "default", "rope_theta": theta}
    (tmp_path / "config.json").write_text(json.dumps(settings))
    task, _ = make_case(folders, "causal", model=tmp_path)
    if transformers.__version__.startswith("4.") and theta != 10_000:
        with pytest.raises(ConfigError, match="rope_parameters"):
            task.fresh()
    else:
        torch.testing.assert_close(task.fresh().model.rotary_emb.inv_freq, theta ** -(torch.arange(4) / 4))


@pytest.mark.parametrize(
    ("labels", "values", "expected"),
    [([True, False], [1, 0, True], [0, 1, 0]), (np.array([1.0, 2.0, 3.0]), [1, 2, 3.0], [0, 1, 2])],
)
def test_integers_name_boolean_and_float_labels(classify, labels, values, expected):
    task = classify(labels=labels, train_data=[{"text": "cough", "label": value} for value in values])
    assert [int(example["labels"]) for example in read(task)] == expected


def test_class_label_column_is_never_renumbered_silently(classify, folders, tmp_path):
    def encode(*labels):
        rows = datasets.Dataset.from_list([{"text": "cough", "label": label} for label in labels])
        task = classify(
            model=tmp_path, labels=None, tokenizer=folders["bert"], train_data=rows.class_encode_column("label")
        )
        return [int(example["labels"]) for example in read(task)]

    transformers.BertConfig(id2label=dict(enumerate(["URGENT", "ROUTINE", "OTHER"]))).save_pretrained(tmp_path)
    assert encode("urgent", "routine", "other") == [0, 1, 2]
    assert encode("a", "b", "c") == [0, 1, 2]
    with pytest.raises(ConfigError, match="ClassLabel"):
        encode("a", "c")


@pytest.mark.parametrize(("is_mapped", "answer"), [(True, False), (False, True), (False, None)])
def test_a_class_label_column_is_read_by_name_unless_it_is_aligned(classify, is_mapped, answer):
    rows = datasets.Dataset.from_dict({"text": [WORDS[0]] * 2, "label": ["y", "x"]}).class_encode_column("label")
    if is_mapped:
        rows = rows.map(lambda row: {"label": 1 - row["label"]})

    def read_targets(**options):
        task = classify(labels=["y", "x"], train_data=rows, **options)
        (batch,) = task.batches(task.train_data(), 2, torch.device("cpu"))
        return batch["labels"].tolist()

    assert read_targets(renumber_targets=answer) == [0, 1]


def test_a_class_label_column_names_the_model_and_its_export(classify, tmp_path):
    def build(*names):
        features = datasets.Features({"text": datasets.Value("string"), "label": datasets.ClassLabel(names=names)})
        rows = datasets.Dataset.from_dict({"text": [WORDS[0]] * 2, "label": ["x", "y"]}, features)
        return classify(labels=None, train_data=rows, model_options={"num_labels": 2}, renumber_targets=True)

    initial, site = build("x", "y").initial(0), build("y", "x")
    with use_labels(initial.layout.labels):
        (batch,) = site.batches(site.train_data(), 2, torch.device("cpu"))
    assert batch["labels"].tolist() == [0, 1]
    config = transformers.AutoConfig.from_pretrained(export_model(initial, tmp_path / "export", site))
    assert (config.id2label, config.label2id) == ({0: "x", 1: "y"}, {"x": 0, "y": 1})


def test_only_the_first_build_prints_a_load_report(classify, caplog, monkeypatch):
    monkeypatch.setattr(transformers.logging.get_logger(), "propagate", True)
    for task in (classify(), classify()):
        for is_first in (True, False):
            caplog.clear()
            task.fresh()
            assert ("newly initialized" in caplog.text) == is_first


@pytest.mark.slow
@pytest.mark.parametrize("model_type", sorted(INDEPENDENT_TYPES))
def test_known_types_keep_examples_apart(model_type):
    config = transformers.AutoConfig.for_model(model_type)
    small = {"hidden_size": 32, "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 8, "vocab_size": 96}
    small |= dict.fromkeys(("intermediate_size", "d_ff", "hidden_dim", "encoder_ffn_dim", "decoder_ffn_dim"), 32)
    small |= {"decoder_attention_heads": 4, "pad_token_id": 0, "image_size": 32}
    config.update({key: value for key, value in small.items() if hasattr(config, key)})
    model = transformers.AutoModel.from_config(config).train()

    def run(others):
        batch = torch.cat([torch.full((1, 8), 5), others])
        inputs = {"input_ids": batch} | ({"decoder_input_ids": batch} if config.is_encoder_decoder else {})
        if model.main_input_name == "pixel_values":
            inputs = {"pixel_values": batch[:, 0].view(3, 1, 1, 1) * torch.linspace(0, 1, 32).expand(3, 32, 32)}
        torch.manual_seed(0)
        return model(**inputs).last_hidden_state

    first, second = run(torch.full((2, 8), 7)), run(torch.arange(40, 56).view(2, 8))
    assert torch.equal(first[0], second[0])
    assert not torch.equal(first[1], second[1])


@pytest.mark.parametrize("case", ["classification", "images"])
def test_adapter_holds_every_layer_without_pretrained_weights(folders, tmp_path, case):
    family = CASES[case][0][0]
    task, expected = make_case(folders, case, peft_config=hf.lora_config(family, modules_to_save=None, task_type=None))
    model = task.fresh().eval()
    model.save_pretrained(tmp_path)
    base = type(model.get_base_model()).from_pretrained(folders[family], num_labels=3, ignore_mismatched_sizes=True)
    loaded = peft.PeftModel.from_pretrained(base, tmp_path)
    torch.testing.assert_close(run_alone(loaded, expected[0]).logits, run_alone(model, expected[0]).logits)


@pytest.mark.sample("True")
@pytest.mark.parametrize("frozen_a", [True, False])
def test_average_of_frozen_a_adapters_is_the_average_of_the_merged_weights(folders, frozen_a):
    config = peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj", "embed_tokens"])
    sites = [
        make_case(folders, "causal", train_data=[row], peft_config=config, frozen_a=frozen_a)[0] for row in ROWS[:2]
    ]

    def train(tasks):
        training = {"steps": 5, "optimizer": "adam", "learning_rate": 0.05}
        return foedus.simulate({f"site-{n}": task for n, task in enumerate(tasks)}, rounds=1, training=training).model

    def merge(model):
        module = sites[0].fresh()
        load_model(module, model)
        return torch.cat([value.flatten() for value in module.merge_and_unload().parameters()])

    mean = (merge(train(sites[:1])) + merge(train(sites[1:]))) / 2
    error = (merge(train(sites)) - mean).norm() / (mean - merge(sites[0].initial(0))).norm()
    assert error < 1e-5 if frozen_a else error > 0.05


def test_frozen_a_leaves_a_gradient_for_every_adapter():
    model = peft.get_peft_model(hf.build("llama"), peft.LoraConfig(target_modules=["q_proj", "embed_tokens"]))
    hf.model_loss(freeze_lora_a(model), hf.collate(hf.examples("llama", 4))).backward()
    gradients = [value.grad for value in model.parameters() if value.requires_grad]
    assert len(gradients) == 3
    assert all(gradient.any() for gradient in gradients)


def test_building_leaves_the_peft_config_unchanged(classify):
    config = peft.LoraConfig()
    before = copy.deepcopy(config)
    classify(peft_config=config).fresh()
    assert config == before


@pytest.mark.slow
def test_pretrained_model_by_name_learns_across_sites():
    name = "sentence-transformers/all-MiniLM-L6-v2"
    heart = ["My chest hurts.", "I have palpitations.", "My heart is racing.", "Angina on the stairs."]
    skin = ["I have a rash.", "My skin itches.", "Eczema on both arms.", "A mole has changed."]
    rows = [{"text": text, "label": "heart" if text in heart else "skin"} for text in heart + skin]
    unseen = [{"text": "An irregular heartbeat.", "label": "heart"}, {"text": "Dry, flaky skin.", "label": "skin"}]
    sites = {
        f"site-{index}": huggingface_task(
            name="referrals",
            model=name,
            objective="classification",
            labels=["heart", "skin"],
            train_data=datasets.Dataset.from_list(rows[index::2]),
            test_data=unseen,
            peft_config=peft.LoraConfig(r=8, target_modules=["query", "value"]),
            frozen_a=True,
        )
        for index in range(2)
    }
    history = foedus.simulate(sites, rounds=2, training={"steps": 10, "optimizer": "adam", "learning_rate": 0.02})
    model = sites["site-0"].fresh().eval()
    load_model(model, history.model)
    inputs = transformers.AutoTokenizer.from_pretrained(name)([row["text"] for row in unseen], padding=True)
    logits, labels = model(**inputs.convert_to_tensors("pt")).logits, torch.tensor([0, 1])
    loss = torch.nn.functional.cross_entropy(logits, labels).item()
    assert loss < 0.4
    metrics = sites["site-0"].evaluate(history.model).metrics
    assert (metrics["loss"], metrics["accuracy"]) == pytest.approx((loss, 1), abs=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wrap", "person"),
    [(list, "patient"), (pandas.DataFrame, lambda row: row["patient"]), (datasets.Dataset.from_list, "patient")],
)
def test_a_column_names_the_person(classify, wrap, person):
    rows = [row | {"patient": patient} for row, patient in zip(ROWS * 2, "aabacb", strict=True)]
    held_out = datasets.Dataset.from_list([row | {"patient": "z"} for row in ROWS]).to_iterable_dataset()
    task = classify(train_data=wrap(rows), test_data=held_out, person=person)
    privacy, training = foedus.plan.ExamplePrivacy(noise_multiplier=1.0), foedus.plan.LocalTraining(steps=1)
    job = foedus.TrainingJob(run="r", round=1, site="s", seed=0, training=training, privacy=privacy)
    model = task.initial(0)
    assert (task.private_terms(job).unit, task.train_privately(model, job).num_examples) == ("person", 3)
    (own,) = task.evaluate_people(model)
    assert np.mean([one["loss"] for one in own]) == pytest.approx(task.evaluate(model).metrics["loss"], rel=1e-4)
    assert task.fingerprint_split(lambda: None)
    assert not classify(train_data=wrap(rows[:5]), test_data=wrap(rows[5:]), person=person).fingerprint_split(
        lambda: None
    )
