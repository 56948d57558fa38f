"""An export predicts as the study did, when transformers loads it with its defaults."""

from functools import partial

import datasets
import foedus
import huggingface as hf
import numpy as np
import peft
import pytest
import torch
import transformers

WORDS = ["no", "chest", "pain", "fever", "cough", "since", "noon", "take", "rest"]
LABELS = ["routine", "urgent", "other"]
TEXTS = ["no chest pain since noon take rest fever cough no fever since noon", "cough"]
MAX_LENGTH = 6
ADAPTERS = {"bert": ["query"], "gpt2": ["c_attn"], "llama": ["q_proj"], "t5": ["q"]}
AUTO_CLASSES = {
    "text-generation": transformers.AutoModelForCausalLM,
    "text-classification": transformers.AutoModelForSequenceClassification,
    "token-classification": transformers.AutoModelForTokenClassification,
}

pytestmark = pytest.mark.filterwarnings("ignore:fan_in_fan_out")


@pytest.fixture
def export(tmp_path):
    def export(name, objective, rows, form, saved=(), **options):
        """Return a task, its trained module and the export. The checkpoint's tokenizer pads on the left."""
        hf.build_base(name, **{"initializer_range": 0.3, **dict(saved)}).save_pretrained(tmp_path / "base")
        tokenizer = hf.make_tokenizer(WORDS, bert=name in ("bert", "t5"))
        tokenizer.padding_side = tokenizer.init_kwargs["padding_side"] = "left"
        tokenizer.save_pretrained(tmp_path / "base")
        if form in ("adapter", "merged"):
            options["peft_config"] = peft.LoraConfig(target_modules=ADAPTERS[name])
        task = foedus.huggingface_task(
            name="t", model=tmp_path / "base", objective=objective, train_data=rows, max_length=MAX_LENGTH, **options
        )
        model = task.initial(0)
        model.trainable_D[:] += np.random.default_rng(0).normal(0, 0.05, model.trainable_D.shape)
        folder = foedus.export_model(model, tmp_path / "out", task, merge=form == "merged", onnx=form == "onnx")
        return task, task.load_module(model).eval().requires_grad_(False), folder

    return export


def predict_as_study(task, module):
    examples = task.train_data()
    batch = task.collate([examples[index] for index in range(len(examples))])
    return module(**{key: value for key, value in batch.items() if key != "labels"}).logits


def open_pipeline(kind, folder, form):
    if form != "adapter":
        return transformers.pipeline(kind, str(folder), device="cpu")
    config = transformers.AutoConfig.from_pretrained(folder / "base_config.json")
    model = AUTO_CLASSES[kind].from_pretrained(folder, config=config)
    return transformers.pipeline(kind, model, tokenizer=str(folder), device="cpu")


@pytest.mark.parametrize("form", ["whole", "merged", "adapter", pytest.param("onnx", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("name", "saved"),
    [("bert", {"problem_type": "multi_label_classification"}), ("gpt2", {"pad_token_id": None}), ("gpt2", {})],
)
def test_a_classifier(export, name, saved, form):
    rows = [{"text": text, "label": 0} for text in TEXTS]
    task, module, folder = export(name, "classification", rows, form, saved, labels=LABELS)
    expected = predict_as_study(task, module).softmax(1)
    if form == "onnx":
        import onnxruntime

        inputs = transformers.AutoTokenizer.from_pretrained(folder)(TEXTS, truncation=True, padding=True)
        logits = onnxruntime.InferenceSession(folder / "model.onnx").run(None, dict(inputs))[0]
        found = torch.tensor(logits).softmax(1)
    else:
        results = open_pipeline("text-classification", folder, form)(TEXTS, truncation=True, top_k=None, batch_size=2)
        found = [[{one["label"]: one["score"] for one in row}[label] for label in LABELS] for row in results]
    np.testing.assert_allclose(found, expected, atol=1e-4)


@pytest.mark.parametrize("form", ["whole", "merged", "adapter"])
def test_a_token_classifier(export, form):
    rows = [{"text": text.split(), "labels": [0] * len(text.split())} for text in TEXTS]
    task, module, folder = export("bert", "token-classification", rows, form, labels=LABELS)
    scores, classes = predict_as_study(task, module)[0, 1 : MAX_LENGTH - 1].softmax(1).max(1)
    found = open_pipeline("token-classification", folder, form)(TEXTS[0])
    assert [one["entity"] for one in found] == [LABELS[index] for index in classes]
    np.testing.assert_allclose([one["score"] for one in found], scores, atol=1e-4)


@pytest.mark.parametrize("form", ["whole", "merged", "adapter"])
@pytest.mark.parametrize("target", [None, "answer"])
def test_a_language_model_keeps_the_same_end_of_a_text(export, target, form):
    task, module, folder = export("llama", "causal-lm", [{"text": TEXTS[0], "answer": "rest"}], form, target=target)
    words = TEXTS[0].split()
    kept = [1, *(4 + WORDS.index(word) for word in (words[-5:] if target else words[:5]))]
    seen = task.train_data()[0]["input_ids"].tolist()
    assert seen[1:4] == kept[3:] if target else seen == kept  # the answer and end-of-text take two positions
    generate = open_pipeline("text-generation", folder, form)
    [found] = generate(TEXTS[0], truncation=True, max_new_tokens=1, do_sample=False, return_tensors=True)
    assert found["generated_token_ids"] == [*kept, module(torch.tensor([kept])).logits[0, -1].argmax()]


@pytest.mark.parametrize("form", ["whole", "merged", "adapter"])
def test_a_sequence_to_sequence_model(export, form):
    task, module, folder = export("t5", "seq2seq", [{"text": TEXTS[0], "label": "take rest"}], form)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    inputs = tokenizer(TEXTS[0], text_target="take rest", truncation=True, return_tensors="pt")
    found = transformers.AutoModelForSeq2SeqLM.from_pretrained(folder)(**inputs).logits
    torch.testing.assert_close(found, predict_as_study(task, module)[:, : found.shape[1]], atol=1e-4, rtol=1e-4)


def test_an_adapter_keeps_the_settings_that_the_task_changes_in_its_base(export):
    rows, options = [{"text": TEXTS[0], "label": "rest"}], {"feed_forward_proj": "gelu", "dense_act_fn": "gelu"}
    task, module, folder = export("t5", "seq2seq", rows, "adapter", model_options=options)
    loaded = transformers.AutoModelForSeq2SeqLM.from_pretrained(folder)
    torch.testing.assert_close(predict_as_study(task, loaded), predict_as_study(task, module), atol=1e-4, rtol=1e-4)


def test_a_ported_trainer_keeps_its_length_and_side(tmp_path):
    tokenizer = hf.make_tokenizer(WORDS)
    tokenizer.truncation_side = "left"
    encode = partial(tokenizer, truncation=True, max_length=MAX_LENGTH)
    rows = datasets.Dataset.from_dict({"text": TEXTS, "label": [0, 1]}).map(encode, input_columns="text")
    arguments = transformers.TrainingArguments(tmp_path / "run", use_cpu=True, report_to=[])
    trainer = transformers.Trainer(hf.build("bert"), arguments, train_dataset=rows, processing_class=tokenizer)
    task = foedus.from_trainer(trainer, name="t")
    exported = transformers.AutoTokenizer.from_pretrained(foedus.export_model(task.initial(0), tmp_path / "out", task))
    assert exported(TEXTS, truncation=True)["input_ids"] == list(rows["input_ids"])
