"""Checkpoints of transformers and peft go in, and results come out, with equal logits."""

import json
from dataclasses import replace
from functools import partial

import huggingface as hf
import huggingface_hub
import numpy as np
import peft
import pytest
import torch
import transformers
from foedus.client_sdk.task import TrainingJob, job_seed
from foedus.client_sdk.tasks.huggingface.lora import freeze_lora_a
from foedus.client_sdk.tasks.interchange.description import describe_task
from foedus.client_sdk.tasks.interchange.export import export_model
from foedus.client_sdk.tasks.interchange.importing import import_model
from foedus.client_sdk.training.conversion import load_model
from foedus.errors import BaseUnavailable, LayoutMismatch
from foedus.models.interchange.assembly import assemble_model
from foedus.models.interchange.checkpoint import open_checkpoint
from foedus.models.interchange.matching import match_checkpoint
from foedus.models.interchange.schema import ModelSchema
from foedus.models.modelfile import write_model
from foedus.plan import LocalTraining
from foedus.simulations.simulation import simulate
from safetensors.torch import load_file, save_file

pytestmark = pytest.mark.slow


def import_with_code(source, task, warned, skip=()):
    return import_model(source, task, warn=warned.append, skip=skip)


def import_without_code(source, task, warned, skip=()):
    """Do what an operator does with a site's description, and then what the site does with the file."""
    schema = ModelSchema.from_json(describe_task(task).to_json())
    match = match_checkpoint(schema, open_checkpoint(source), skip)
    warned.extend(match.warnings)
    file = write_model(source.with_name("submitted.safetensors"), assemble_model(schema, match, seed=0))
    return file.read()


both_routes = pytest.mark.parametrize("route", [import_with_code, import_without_code], ids=["code", "sites"])


@pytest.fixture(autouse=True)
def seed_torch():
    torch.manual_seed(123)


def load(task, model):
    load_model(module := task.fresh(), model)
    return module


def logits(module, name):
    with torch.no_grad():
        return module.eval()(**hf.collate(hf.examples(name, 4))).logits


def assert_equal_logits(one, other, name):
    torch.testing.assert_close(logits(one, name), logits(other, name), rtol=0, atol=0)


def perturb(module):
    with torch.no_grad():
        for parameter in module.parameters():
            if parameter.requires_grad:
                parameter.add_(0.05 * torch.randn_like(parameter))
    return module


def make_task(name, build):
    return replace(hf.task(name), model=build)


def pretrained_task(name, folder, frozen_a=False, **lora):
    """Return a task that loads its base from ``folder``, and the class of that base."""
    base = hf.build_base(name)
    base.save_pretrained(folder)

    def build():
        model = peft.get_peft_model(type(base).from_pretrained(folder), hf.lora_config(name, **lora))
        return freeze_lora_a(model) if frozen_a else model

    return make_task(name, build), type(base)


def train(task):
    return simulate(task, sites=2, rounds=1, training={"steps": 2, "learning_rate": 0.1, "batch_size": 4}).model


@both_routes
@pytest.mark.sample("vit-code", "vit-sites")
@pytest.mark.parametrize("name", hf.FULL)
def test_a_sharded_folder_is_imported(name, route, tmp_path):
    saved, task, warned = perturb(hf.build(name)), hf.task(name), []
    saved.save_pretrained(tmp_path / "saved", max_shard_size="20KB")
    assert len(list((tmp_path / "saved").glob("*.safetensors"))) > 1
    assert_equal_logits(load(task, route(tmp_path / "saved", task, warned)), saved, name)
    assert not warned


@both_routes
@pytest.mark.parametrize("frozen_a", [False, True])
@pytest.mark.parametrize("name", hf.LORA)
def test_an_adapter_is_imported_onto_the_tasks_base(name, frozen_a, route, tmp_path):
    task, kind = pretrained_task(name, tmp_path / "base", frozen_a)
    saved, warned = perturb(peft.get_peft_model(kind.from_pretrained(tmp_path / "base"), hf.lora_config(name))), []
    saved.save_pretrained(tmp_path / "adapter")
    assert_equal_logits(load(task, route(tmp_path / "adapter", task, warned)), saved, name)
    assert ["frozen base is the task's own" in line for line in warned] == [True]


@both_routes
@pytest.mark.parametrize("name", hf.LORA)
def test_a_base_checkpoint_starts_a_lora_task(name, route, tmp_path):
    task = make_task(
        name, lambda: peft.get_peft_model(hf.build_base(name), hf.lora_config(name, init_lora_weights=True))
    )
    saved, warned = perturb(hf.build_base(name)), []
    saved.save_pretrained(tmp_path / "saved")
    model = route(tmp_path / "saved", task, warned)
    assert_equal_logits(load(task, model), saved, name)
    assert all(values.any() == ("lora_B" not in key) for key, values in model.arrays().items())
    assert ["lora_A" in line for line in warned] == [True]


@pytest.mark.sample("t5")
@pytest.mark.parametrize("name", hf.FULL)
def test_an_exported_model_loads_with_from_pretrained(name, tmp_path):
    task = hf.task(name)
    model = train(task)
    folder = export_model(write_model(tmp_path / "fetched", model).path, tmp_path / "out", task)
    loaded, report = type(task.fresh()).from_pretrained(folder, dtype="auto", output_loading_info=True)
    assert not any(report.values())
    assert_equal_logits(loaded, load(task, model), name)
    assert not torch.equal(logits(loaded, name), logits(task.fresh(), name))


@pytest.mark.parametrize("frozen_a", [False, True])
@pytest.mark.parametrize("name", hf.LORA)
def test_an_exported_adapter_loads_although_the_server_had_no_base(name, frozen_a, tmp_path):
    task, kind = pretrained_task(name, tmp_path / "base", frozen_a)
    model, warned = train(task), []
    fetched = write_model(tmp_path / "fetched", model, omit=list(model.frozen)).path
    folder = export_model(fetched, tmp_path / "out", task, warn=warned.append)
    loaded = peft.PeftModel.from_pretrained(kind.from_pretrained(tmp_path / "base"), folder)
    assert_equal_logits(loaded, load(task, model), name)
    assert not warned
    assert not (folder / "base").exists()
    card = huggingface_hub.ModelCard.load(folder / "README.md").data
    assert (card.library_name, card.tags, card.base_model) == ("peft", ["foedus"], None)
    merged = kind.from_pretrained(export_model(fetched, tmp_path / "merged", task, merge=True))
    tolerance = 2e-2 if "bf16" in name else 1e-5
    torch.testing.assert_close(logits(merged, name), logits(loaded, name), rtol=tolerance, atol=tolerance)


def load_with_named_base(kind, folder):
    base = json.loads((folder / "adapter_config.json").read_text())["base_model_name_or_path"]
    return peft.PeftModel.from_pretrained(kind.from_pretrained(base), folder)


@pytest.mark.parametrize("cause", ["config", "other base", "new pooler", "pissa", "trained norm"])
def test_the_base_is_exported_too_if_its_name_does_not_reproduce_it(cause, tmp_path):
    name, initial, warned = "bert+lora", None, []
    task, kind = pretrained_task(name, tmp_path / "base", **{"init_lora_weights": "pissa"} if cause == "pissa" else {})
    if cause == "config":
        task = hf.task(name)
    elif cause == "other base":
        hf.build_base(name).save_pretrained(tmp_path / "other")
        initial = import_model(tmp_path / "other", task, warn=[].append)
    elif cause == "new pooler":
        transformers.BertForMaskedLM(task.fresh().config).save_pretrained(tmp_path / "base")
    elif cause == "trained norm":
        build = task.model

        def unfreeze():
            (module := build()).bert.embeddings.LayerNorm.requires_grad_()
            return module

        task = make_task(name, unfreeze)
    model = simulate(task, sites=2, rounds=1, training={"steps": 2, "learning_rate": 0.1}, model=initial).model
    folder = export_model(model, tmp_path / "out", task, warn=warned.append)
    assert_equal_logits(load_with_named_base(kind, folder), load(task, model), name)
    assert [str(folder / "base") in line for line in warned] == [True]


def test_an_export_onto_another_base_fails_and_leaves_nothing(tmp_path):
    task, _ = pretrained_task("gpt2+lora", tmp_path / "base")
    model = task.initial(0)
    fetched = write_model(tmp_path / "fetched", model, omit=list(model.frozen)).path
    hf.build_base("gpt2").save_pretrained(tmp_path / "base")
    with pytest.raises(BaseUnavailable, match="wte"):
        export_model(fetched, tmp_path / "out", task)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["base", "fetched"]


@pytest.mark.filterwarnings("ignore:.*(tie|embedding)")
@pytest.mark.parametrize(
    "config",
    [
        partial(peft.LoraConfig, target_modules=["q_proj"], use_dora=True),
        partial(peft.LoraConfig, target_modules=["q_proj", "embed_tokens"]),
        partial(peft.LoraConfig, target_modules=["lm_head"]),
        partial(peft.LoraConfig, target_modules=["q_proj"], modules_to_save=["lm_head", "norm"]),
        partial(peft.IA3Config, target_modules=["k_proj", "down_proj"], feedforward_modules=["down_proj"]),
        partial(peft.PromptTuningConfig, num_virtual_tokens=3),
    ],
    ids=["dora", "embedding", "output", "modules_to_save", "ia3", "prompt"],
)
def test_other_adapters_go_in_and_come_out(config, tmp_path):
    name, kind = "llama-tied", transformers.LlamaForCausalLM
    hf.build_base(name).save_pretrained(tmp_path / "base")
    task = make_task(
        name, lambda: peft.get_peft_model(kind.from_pretrained(tmp_path / "base"), config(task_type="CAUSAL_LM"))
    )
    saved = perturb(task.fresh())
    saved.save_pretrained(tmp_path / "adapter")
    for route in (import_without_code, import_with_code):
        model = route(tmp_path / "adapter", task, [])
        assert_equal_logits(load(task, model), saved, name)
    folder = export_model(model, tmp_path / "out", task, warn=pytest.fail)
    assert_equal_logits(load_with_named_base(kind, folder), saved, name)
    if not saved.active_peft_config.is_prompt_learning:
        merged = kind.from_pretrained(export_model(model, tmp_path / "merged", task, merge=True))
        torch.testing.assert_close(logits(merged, name), logits(saved, name), rtol=1e-5, atol=1e-5)


@both_routes
@pytest.mark.parametrize("kind", [transformers.BertModel, transformers.BertForMaskedLM])
def test_a_checkpoint_without_the_head_gives_the_backbone(kind, route, tmp_path):
    task, warned = hf.task("bert"), []
    saved = perturb(kind(task.fresh().config))
    saved.save_pretrained(tmp_path / "saved")
    module = load(task, route(tmp_path / "saved", task, warned))
    torch.testing.assert_close(module.bert.encoder.state_dict(), saved.base_model.encoder.state_dict(), rtol=0, atol=0)
    assert 0 < module.classifier.weight.std() < 0.2
    assert "classifier.weight" in warned[0]
    assert ("cls.predictions" in warned[-1]) == (kind is transformers.BertForMaskedLM)


@both_routes
def test_a_backbone_inside_the_users_module_takes_a_checkpoint(route, tmp_path):
    config, warned = hf.build("bert").config, []
    task = make_task(
        "bert", lambda: torch.nn.ModuleDict({"text": transformers.BertModel(config), "out": torch.nn.Linear(32, 2)})
    )
    saved = perturb(hf.build("bert"))
    saved.save_pretrained(tmp_path / "saved")
    module = load(task, route(tmp_path / "saved", task, warned))
    torch.testing.assert_close(module.text.state_dict(), saved.bert.state_dict(), rtol=0, atol=0)
    assert "out.weight, out.bias" in warned[0]


@both_routes
def test_a_matching_head_does_not_hide_a_backbone_of_another_architecture(route, tmp_path):
    def build():
        (module := hf.build("bert")).bert.requires_grad_(False)
        return module

    hf.build("vit").save_pretrained(tmp_path / "saved")
    with pytest.raises(LayoutMismatch, match=r"unexpected .*: vit\."):
        route(tmp_path / "saved", make_task("bert", build), [])


@both_routes
def test_a_head_of_another_size_needs_skip(route, tmp_path):
    task, saved = hf.task("vit"), perturb(hf.build("vit", num_labels=10))
    saved.save_pretrained(tmp_path / "saved")
    with pytest.raises(LayoutMismatch, match=r"classifier.weight is \[10, 32\] instead of \[3, 32\]") as raised:
        route(tmp_path / "saved", task, [])
    assert "--skip 'classifier.*'" in raised.value.hint
    module = load(task, route(tmp_path / "saved", task, [], ["classifier.*"]))
    torch.testing.assert_close(module.vit.state_dict(), saved.vit.state_dict(), rtol=0, atol=0)


@both_routes
@pytest.mark.parametrize(
    ("case", "saved", "message"),
    [
        ("bert", lambda: hf.build("bert", layers=3), r"unexpected \(16\): bert.encoder.layer.2"),
        ("bert", lambda: hf.build("bert", layers=1), r"missing \(16\): bert.encoder.layer.1"),
        ("bert+lora", lambda: hf.build_base("bert", layers=1), r"missing \(16\): .*layer.1"),
        ("bert", lambda: hf.build("bert", num_attention_heads=2), "num_attention_heads is 2 instead of 4"),
        ("bert", lambda: hf.build("gpt2"), "missing"),
        ("bert", lambda: hf.build("bert+lora"), "unexpected.*lora_A"),
        ("llama", lambda: hf.build("llama-tied"), r"missing \(1\): lm_head.weight"),
        ("llama-tied", lambda: hf.build("llama"), "lm_head.weight differ"),
        *(
            (
                "llama+lora",
                lambda lora=lora: peft.get_peft_model(hf.build("llama"), hf.lora_config("llama", **lora)),
                text,
            )
            for lora, text in [
                ({"lora_alpha": 16}, "lora_alpha is 16 instead of 8"),
                ({"use_rslora": True}, "use_rslora is true instead of false"),
                ({"init_lora_weights": "pissa"}, "init_lora_weights"),
                ({"r": 2}, r"is \[2, 32\] instead of \[4, 32\]"),
                ({"target_modules": ["q_proj", "v_proj"]}, "missing.*o_proj"),
            ]
        ),
    ],
)
def test_a_mismatch_is_named(case, saved, message, route, tmp_path):
    saved().save_pretrained(tmp_path / "saved")
    with pytest.raises(LayoutMismatch, match=message):
        route(tmp_path / "saved", hf.task(case), [])


@both_routes
@pytest.mark.parametrize("lora", [{"use_dora": True}, {"init_lora_weights": "pissa"}])
def test_an_adapter_that_was_initialised_from_its_base_takes_no_other(lora, route, tmp_path):
    task, _ = pretrained_task("llama+lora", tmp_path / "base", **lora)
    hf.build_base("llama").save_pretrained(tmp_path / "other")
    with pytest.raises(LayoutMismatch, match=r"missing.*lora_") as raised:
        route(tmp_path / "other", task, [])
    assert "depend on the base" in raised.value.hint


@both_routes
def test_old_names_and_obsolete_buffers_are_understood(route, tmp_path):
    saved, task, warned = perturb(hf.build("bert")), hf.task("bert"), []
    state = {
        key.replace("LayerNorm.weight", "LayerNorm.gamma").replace("LayerNorm.bias", "LayerNorm.beta"): value
        for key, value in saved.state_dict().items()
    }
    save_file(state | {"bert.embeddings.position_ids": torch.arange(32)[None]}, tmp_path / "old.safetensors")
    assert_equal_logits(load(task, route(tmp_path / "old.safetensors", task, warned)), saved, "bert")
    assert not warned


@both_routes
@pytest.mark.parametrize("name", ["vit", "vit+lora", "t5"])
def test_a_plain_state_dict_is_imported(name, route, tmp_path):
    saved, task = perturb(hf.build(name)), hf.task(name)
    save_file({key: value.clone() for key, value in saved.state_dict().items()}, tmp_path / "state.safetensors")
    assert_equal_logits(load(task, route(tmp_path / "state.safetensors", task, [])), saved, name)


@both_routes
def test_an_adapter_with_the_layer_names_of_an_older_transformers_is_imported(route, tmp_path):
    task, _ = pretrained_task("vit+lora", tmp_path / "base")
    saved = perturb(task.fresh())
    saved.save_pretrained(tmp_path / "adapter")
    state = load_file(path := tmp_path / "adapter" / "adapter_model.safetensors")
    for new, old in {"layers": "encoder.layer", "q_proj": "attention.query", "v_proj": "attention.value"}.items():
        state = {key.replace(new, old): value.clone() for key, value in state.items()}
    save_file(state, path)
    assert_equal_logits(load(task, route(tmp_path / "adapter", task, [])), saved, "vit")


def test_tensors_that_transformers_fuses_need_the_tasks_code(tmp_path):
    settings = hf.build("llama").config.to_diff_dict() | {"num_local_experts": 11, "model_type": "mixtral"}
    task = make_task("llama", lambda: transformers.MixtralForCausalLM(transformers.MixtralConfig(**settings)))
    saved = perturb(task.fresh())
    saved.save_pretrained(tmp_path / "saved")
    assert load_file(tmp_path / "saved" / "model.safetensors").keys() != saved.state_dict().keys()
    assert_equal_logits(load(task, import_model(tmp_path / "saved", task, warn=pytest.fail)), saved, "llama")
    with pytest.raises(LayoutMismatch) as raised:
        import_without_code(tmp_path / "saved", task, [])
    assert "foedus task init" in raised.value.hint


def test_other_settings_and_labels_are_reported(tmp_path):
    hf.build("bert", hidden_act="relu", id2label=dict(enumerate("abc"))).save_pretrained(tmp_path / "saved")
    import_with_code(tmp_path / "saved", hf.task("bert", id2label=dict(enumerate("acb"))), warned := [])
    assert 'hidden_act is "relu" instead of "gelu"' in warned[0]
    assert "output 1 of the head is 'b'" in warned[1]


def test_a_sites_description_has_no_labels_or_paths(tmp_path):
    hf.build("bert", id2label={0: "rare disease", 1: "b", 2: "c"}).save_pretrained(tmp_path / "private")
    load_base = partial(transformers.BertForSequenceClassification.from_pretrained, tmp_path / "private")
    text = describe_task(make_task("bert", lambda: peft.get_peft_model(load_base(), hf.lora_config("bert")))).to_json()
    assert "rare disease" not in text
    assert "private" not in text


@both_routes
def test_minilm_is_imported_as_from_pretrained_loads_it(route, tmp_path):
    from huggingface_hub import snapshot_download

    name, kind = "sentence-transformers/all-MiniLM-L6-v2", transformers.AutoModelForSequenceClassification
    (tmp_path / "hub").symlink_to(snapshot_download(name, allow_patterns=["config.json", "model.safetensors"]))
    config = transformers.AutoConfig.from_pretrained(tmp_path / "hub", num_labels=3)
    model = route(tmp_path / "hub", make_task("bert", lambda: kind.from_config(config)), warned := [])
    for key, expected in transformers.AutoModel.from_pretrained(tmp_path / "hub").state_dict().items():
        np.testing.assert_array_equal(model.arrays()[f"bert.{key}"], expected.numpy())
    assert [line.rpartition(": ")[2] for line in warned] == ["classifier.weight, classifier.bias"]


def test_a_jobs_short_seed_suits_the_trainer(tmp_path):
    job = TrainingJob(run="r", round=1, site="a", training=LocalTraining(steps=1), seed=job_seed(0, 1, "a"))
    assert job.seed >> 32
    arguments = transformers.TrainingArguments(tmp_path, seed=job.seed32, use_cpu=True, report_to=[])
    transformers.Trainer(hf.build("bert"), arguments)
    assert torch.initial_seed() == job.seed & 0xFFFFFFFF
