"""``from_trainer`` against the training and evaluation of the real ``Trainer`` and ``SFTTrainer``."""

from __future__ import annotations

from functools import partial

import datasets
import foedus
import huggingface as models
import numpy as np
import pytest
import torch
import transformers
from foedus.client_sdk.data.cache import get_data_scope
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy
from foedus.planning.ported_training import adopt_best_metric, describe_ported
from plain_runs import plain_plan
from ported import assert_same_update, load_weights, make_job, read_weights, train_rounds
from torch.nn.functional import cross_entropy

pytestmark = pytest.mark.filterwarnings(
    "ignore:.*pin_memory.*no accelerator", "ignore:.*gradient_checkpointing.*deprec"
)

PRIVACY = ExamplePrivacy(clip_norm=1.0, noise_multiplier=1.0)
WORDS = [f"w{index}" for index in range(40)] + ["user", "assistant"]
TEMPLATE = (
    "{% for message in messages %}{{ message['role'] }} {{ message['content'] }} [SEP] {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def list_arguments(**changes):
    quiet = {"report_to": [], "save_strategy": "no", "logging_strategy": "no", "disable_tqdm": True, "use_cpu": True}
    return quiet | {"num_train_epochs": 2, "learning_rate": 1e-3, "per_device_train_batch_size": 4} | changes


def build_trainer(case="bert", kind=transformers.Trainer, trainer=None, **arguments):
    torch.manual_seed(0)
    given = {
        "model": models.build(case, layers=1),
        "args": transformers.TrainingArguments(**list_arguments(**arguments)),
        "train_dataset": models.examples(case, 22),
        "eval_dataset": models.examples(case, 11, seed=2),
        "data_collator": models.collate,
    }
    return kind(**given | (trainer or {}))


class Weighted(transformers.Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        labels, outputs = inputs.pop("labels"), model(**inputs)
        loss = cross_entropy(outputs.logits, labels, torch.tensor([1.0, 2.0, 5.0]))
        return (loss, outputs) if return_outputs else loss


def compare(build, task=None, **training):
    reference = build()
    before, ours = train_rounds(task or foedus.from_trainer(build), **training)
    reference.model.load_state_dict(before, strict=False)
    reference.train()
    assert_same_update(before, ours, read_weights(reference.model))


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"case": "llama+lora", "gradient_accumulation_steps": 2, "per_device_train_batch_size": 3},
        slow({"warmup_steps": 3, "lr_scheduler_type": "cosine", "weight_decay": 0.3, "adam_beta2": 0.95, "seed": 7}),
        slow({"kind": Weighted, "max_grad_norm": 0.1, "data_seed": 3}),
        slow({"case": "t5", "label_smoothing_factor": 0.1, "dataloader_drop_last": True}),
        {"case": "t5", "label_smoothing_factor": 0.1, "gradient_accumulation_steps": 2},
        # Not GPT-2: its key bias has no gradient, and Adafactor would amplify the rounding errors.
        slow({"case": "llama", "optim": "adafactor", "gradient_checkpointing": True}),
        slow({"case": "llama-tied", "optim": "sgd", "learning_rate": 0.1}),
    ],
    ids=str,
)
def test_one_round_equals_the_trainer(settings):
    compare(partial(build_trainer, **settings))


@pytest.mark.parametrize("smoothing", [0.0, 0.1])
def test_accumulation_of_t5_equals_the_trainer_with_the_whole_batch(smoothing):
    # T5 accepts num_items_in_batch but ignores it, so the Trainer itself would add up the micro-batches' means.
    # Adam would magnify the rounding of near-zero gradients, which depends on the CPU.
    build = partial(build_trainer, "t5", optim="sgd", learning_rate=0.1, label_smoothing_factor=smoothing)
    task = foedus.from_trainer(partial(build, gradient_accumulation_steps=2))
    compare(partial(build, per_device_train_batch_size=8), task)


@pytest.mark.parametrize(
    "settings",
    [
        {"metric_for_best_model": "eval_accuracy"},
        {"metric_for_best_model": "accuracy", "greater_is_better": False},
        {"metric_for_best_model": "hinge_loss"},
    ],
)
def test_plan_takes_the_trainers_choice_of_the_best_model(settings):
    trainer = build_trainer(**settings)
    plan = plain_plan(name="p", task="t", rounds=2, training={"epochs": 1})
    plan = adopt_best_metric(plan, describe_ported(foedus.from_trainer(trainer)))
    trainer.state.best_metric = 0.5
    is_better = trainer._determine_best_metric({f"eval_{plan.evaluation.metric}": 0.7}, None)
    assert plan.evaluation.improves(0.7, 0.5) == is_better


def test_replaced_metrics_keep_the_best_metric_only_if_they_have_it():
    port = partial(foedus.from_trainer, metrics=foedus.PooledMetrics("multiclass", 3))
    assert port(build_trainer(metric_for_best_model="f1")).recipe.best_metric.allows_noise
    recipe = port(build_trainer(metric_for_best_model="bleu")).recipe
    assert (recipe.best_metric, recipe.not_run) == (None, ("the choice of the best model by 'bleu'",))


def test_trainer_object_with_its_own_optimizer():
    def build():
        trainer = build_trainer()
        trainer.optimizer = torch.optim.SGD(trainer.model.classifier.parameters(), lr=0.1, momentum=0.9)
        trainer.lr_scheduler = torch.optim.lr_scheduler.StepLR(trainer.optimizer, 4, 0.5)
        trainer.model.bert.requires_grad_(False)
        return trainer

    original = build()
    untouched = read_weights(original.model)
    compare(build, foedus.from_trainer(original))
    torch.testing.assert_close(read_weights(original.model), untouched, rtol=0, atol=0)


def test_plan_replaces_the_settings_that_it_states():
    task = foedus.from_trainer(build_trainer)
    compare(
        partial(build_trainer, learning_rate=0.01, per_device_train_batch_size=32),
        task,
        learning_rate=0.01,
        batch_size=32,
    )


def test_schedule_spans_the_rounds():
    build = partial(build_trainer, optim="sgd", learning_rate=0.1, per_device_train_batch_size=22, num_train_epochs=6)
    compare(build, rounds=3)


def test_metrics_equal_those_of_the_trainer():
    def compute_metrics(prediction):
        logits, labels = prediction
        return {"accuracy": np.mean(logits.argmax(1) == labels), "largest": logits.max()}

    build = partial(build_trainer, trainer={"compute_metrics": compute_metrics})
    task, expected = foedus.from_trainer(build), build().evaluate()
    measured = task.evaluate(task.initial(0))
    assert measured.num_examples == 11
    names = ("loss", "accuracy", "largest")
    assert measured.metrics == pytest.approx({name: expected[f"eval_{name}"] for name in names}, abs=1e-5)


def test_callbacks_are_listed(caplog):
    class Looping(transformers.Trainer):
        def training_step(self, *arguments):
            return super().training_step(*arguments)

    callbacks = {"callbacks": [transformers.EarlyStoppingCallback()]}
    task = foedus.from_trainer(partial(build_trainer, kind=Looping, trainer=callbacks, neftune_noise_alpha=5))
    assert task.recipe.not_run == ("EarlyStoppingCallback", "Looping.training_step", "neftune_noise_alpha")
    assert "does not run: EarlyStoppingCallback" in caplog.text


def test_logging_in_the_loss_runs_no_callback():
    logged = []

    class Upload(transformers.TrainerCallback):
        def on_log(self, *_args, logs=None, **_kwargs):
            logged.append(logs)

    class Logging(transformers.Trainer):
        def compute_loss(self, model, inputs, **_kwargs):
            loss = model(**inputs).loss
            self.log({"part": loss.item()})
            return loss

    task = foedus.from_trainer(partial(build_trainer, kind=Logging, trainer={"callbacks": [Upload()]}))
    assert task.train(task.initial(0), make_job(steps=1)).num_steps == 1
    assert logged == []


def test_batch_without_labels_does_not_end_the_round(caplog):
    rows = models.examples("bert", 4)
    rows[1] = rows[1] | {"labels": torch.tensor(-100)}
    compare(partial(build_trainer, trainer={"train_dataset": rows}, per_device_train_batch_size=1))
    assert caplog.messages.count("batch_without_labels") == 1


def test_loss_on_the_original_model_is_refused():
    def build():
        trainer = build_trainer()
        original = trainer.model
        trainer.compute_loss = lambda _model, inputs, **_: original(**inputs).loss
        return trainer

    task = foedus.from_trainer(build)
    with pytest.raises(ConfigError, match="foedus trains a copy"):
        task.train(task.initial(0), make_job())


def test_mistakes_are_refused():
    with pytest.raises(ConfigError, match="got a NoneType"):
        foedus.from_trainer(lambda: None)
    with pytest.raises(ConfigError, match="also trains it"):
        foedus.from_trainer(lambda: build_trainer().train())
    with pytest.raises(ConfigError, match="no training data"):
        foedus.from_trainer(partial(build_trainer, trainer={"train_dataset": None}))
    with pytest.raises(ConfigError, match="'persn' is not a field"):
        foedus.from_trainer(build_trainer, persn="id")


def test_dp_sgd_clips_each_example_of_the_trainer_loss():
    privacy = ExamplePrivacy(clip_norm=0.01, noise_multiplier=1e-3)
    task = foedus.from_trainer(partial(build_trainer, optim="sgd", learning_rate=1.0))
    module, expected = task.fresh(), {}
    for example in models.examples("bert", 22):
        gradients = torch.autograd.grad(module(**models.collate([example])).loss, list(module.parameters()))
        scale = min(1.0, 0.01 / float(torch.cat([one.flatten() for one in gradients]).norm()))
        for (name, value), gradient in zip(module.named_parameters(), gradients, strict=True):
            expected[name] = expected.get(name, value.detach()) - scale * gradient / 22
    result = task.train_privately(task.initial(0), make_job(privacy=privacy, steps=1, batch_size=22))
    torch.testing.assert_close(load_weights(task, result.model), expected, rtol=0, atol=5e-6)


def test_person_column_survives_the_removal_of_unused_columns():
    rows = [
        {"patient": index // 4} | {key: value.tolist() for key, value in one.items()}
        for index, one in enumerate(models.examples("bert", 20))
    ]
    tokenizer = models.make_tokenizer(WORDS)
    data = {"train_dataset": datasets.Dataset.from_list(rows), "data_collator": None, "processing_class": tokenizer}
    task = foedus.from_trainer(partial(build_trainer, trainer=data), person="patient")
    result = task.train_privately(task.initial(0), make_job(privacy=PRIVACY, steps=1, batch_size=2))
    assert result.num_examples == 5


def test_export_holds_the_trained_model_and_the_tokenizer(tmp_path):
    task = foedus.from_trainer(partial(build_trainer, trainer={"processing_class": models.make_tokenizer(WORDS)}))
    trained = task.train(task.initial(0), make_job(steps=1)).model
    folder = foedus.export_model(trained, tmp_path / "exported", task)
    loaded = transformers.AutoModelForSequenceClassification.from_pretrained(folder)
    torch.testing.assert_close(read_weights(loaded), load_weights(task, trained), rtol=0, atol=0)
    assert transformers.AutoTokenizer.from_pretrained(folder)("w0")["input_ids"] == [1, 4, 2]


def write_rows(form, count=14):
    draw = np.random.default_rng(0)

    def say(role=None):
        text = " ".join(draw.choice(WORDS[:40], draw.integers(1, 9)))
        return text if role is None else [{"role": role, "content": text}]

    forms = {
        "text": lambda: {"text": say()},
        "messages": lambda: {"messages": say("user") + say("assistant")},
        "reply": lambda: {"prompt": say("user"), "completion": say("assistant")},
    }
    return datasets.Dataset.from_list([forms[form]() for _ in range(count)])


def build_tokenizer():
    tokenizer = models.make_tokenizer(WORDS, bert=False)
    tokenizer.chat_template, tokenizer.pad_token = TEMPLATE, "[PAD]"
    return tokenizer


def build_sft(form, lora=False, **arguments):
    trl = pytest.importorskip("trl")
    torch.manual_seed(0)
    return trl.SFTTrainer(
        model=models.build_base("llama", layers=1),
        args=trl.SFTConfig(**list_arguments(bf16=False, **arguments)),
        train_dataset=write_rows(form),
        eval_dataset=write_rows(form, 8),
        processing_class=build_tokenizer(),
        peft_config=models.lora_config("llama") if lora else None,
    )


@pytest.mark.parametrize(
    ("form", "settings"),
    [
        ("messages", {"lora": True, "gradient_accumulation_steps": 2}),
        slow("text", {}),
        slow("reply", {"warmup_steps": 2}),
    ],
)
def test_one_round_equals_the_sft_trainer(form, settings):
    compare(partial(build_sft, form, **settings))


@pytest.mark.slow
def test_sft_metrics_and_dp_sgd():
    build = partial(build_sft, "messages", lora=True)
    task, expected = foedus.from_trainer(build), build().evaluate()
    first = task.initial(0)
    metrics = task.evaluate(first).metrics
    for name in ("loss", "mean_token_accuracy"):
        assert metrics[name] == pytest.approx(expected[f"eval_{name}"], abs=1e-5)
    trained = task.train_privately(first, make_job(privacy=PRIVACY, steps=2, batch_size=7))
    assert (trained.num_steps, trained.metrics) == (2, {})


@pytest.mark.slow
@pytest.mark.parametrize("key", ["packing", "eval_packing"])
def test_private_jobs_refuse_packed_rows(key):
    task = foedus.from_trainer(partial(build_sft, "text", packing_strategy="wrapped", max_length=16, **{key: True}))
    with pytest.raises(ConfigError, match="packs several rows"):
        task.evaluate_examples(task.initial(0))
    with pytest.raises(ConfigError, match="packs several rows"):
        task.private_terms(make_job(privacy=PRIVACY))


@pytest.mark.parametrize(
    ("form", "columns"), [("messages", {}), slow("text", {}), slow("reply", {"text": "prompt", "target": "completion"})]
)
def test_huggingface_task_has_the_update_of_trl(form, columns):
    arguments = {"optim": "sgd", "learning_rate": 0.5, "lr_scheduler_type": "constant", "max_grad_norm": 0.0}
    task = foedus.huggingface_task(
        name="chat",
        model=partial(models.build_base, "llama", layers=1),
        objective="causal-lm",
        tokenizer=build_tokenizer(),
        train_data=write_rows(form),
        micro_batch_size=4,
        **columns,
    )
    build = partial(build_sft, form, per_device_train_batch_size=14, **arguments)
    compare(build, task, learning_rate=0.5, batch_size=14)


def test_the_trainer_is_built_once_per_round():
    builds = []
    task = foedus.from_trainer(lambda: builds.append(get_data_scope()) or build_trainer())
    foedus.simulate({"north": task}, rounds=3, training={"steps": 1}, evaluation={"every": 1})
    assert [scope.round for scope in builds if scope and scope.round > 1] == [2, 3]
