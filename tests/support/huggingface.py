"""Tiny models of the real transformers and peft classes, with padded examples and a task for each.

A case is named after its family, as in "bert", with "+lora" appended for the LoRA variant. Dropout is off, so that
layouts can be compared with one process. Rank processes import this module as ``huggingface``, and a site loads a case
as the entry ``huggingface.py:task`` with the parameter ``name``.
"""

import re
from functools import partial

import torch
import transformers
from foedus.client_sdk.losses import CausalLMLoss, ClassificationLoss, TokenClassificationLoss
from foedus.client_sdk.tasks.torch_task import TorchTask
from torch.nn.utils.rnn import pad_sequence

FAMILIES = ("bert", "gpt2", "llama", "llama-tied", "llama-bf16", "t5", "vit")
FULL = FAMILIES
LORA = tuple(f"{family}+lora" for family in FAMILIES)
NAMES = FULL + LORA

VOCABULARY, WIDTH, HEADS, CLASSES = 96, 32, 4, 3
PAD, IGNORED = 0, -100
SHORTEST, LONGEST = 4, 12

_LORA_SETTINGS = {
    "bert": {"task_type": "SEQ_CLS", "target_modules": ["query", "value"]},
    "gpt2": {"task_type": "CAUSAL_LM", "target_modules": ["c_attn"], "fan_in_fan_out": True},
    "llama": {"task_type": "CAUSAL_LM", "target_modules": ["q_proj", "v_proj", "o_proj"]},
    "t5": {"task_type": "SEQ_2_SEQ_LM", "target_modules": ["q", "v"]},
    "vit": {"target_modules": r".*\.(query|value|q_proj|v_proj)", "modules_to_save": ["classifier"]},
}


def family_of(name):
    """Return the case's name without "+lora"."""
    if name not in NAMES:
        raise ValueError(f"unknown case {name!r}, expected one of {NAMES}")
    return name.removesuffix("+lora")


def architecture_of(name):
    """Return "bert", "gpt2", "llama", "t5" or "vit"."""
    return family_of(name).partition("-")[0]


def build_base(name, layers=2, **overrides):
    """Build the case's transformers model, without adapters. ``overrides`` replace settings of its config."""
    encoder = {
        "hidden_size": WIDTH,
        "intermediate_size": 2 * WIDTH,
        "num_hidden_layers": layers,
        "num_attention_heads": HEADS,
    }
    classifier = encoder | {"num_labels": CLASSES, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    text = {"vocab_size": VOCABULARY, "pad_token_id": PAD}
    decoder = text | {"bos_token_id": 1, "eos_token_id": 2}
    match architecture_of(name):
        case "bert":
            kind, settings = transformers.BertForSequenceClassification, classifier | text
            settings |= {"max_position_embeddings": 32}
        case "gpt2":
            kind, settings = transformers.GPT2LMHeadModel, decoder
            settings |= {"n_embd": WIDTH, "n_layer": layers, "n_head": HEADS, "n_positions": 32}
            settings |= {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
        case "llama":
            kind, settings = transformers.LlamaForCausalLM, encoder | decoder
            settings |= {"num_key_value_heads": 2, "tie_word_embeddings": family_of(name) == "llama-tied"}
        case "t5":
            kind, settings = transformers.T5ForConditionalGeneration, text
            settings |= {"d_model": WIDTH, "d_kv": WIDTH // HEADS, "d_ff": 2 * WIDTH, "num_heads": HEADS}
            settings |= {"num_layers": layers, "dropout_rate": 0.0, "decoder_start_token_id": PAD}
        case _:
            kind, settings = transformers.ViTForImageClassification, classifier | {"image_size": 16, "patch_size": 4}
    config = kind.config_class(**settings | overrides)
    if family_of(name) == "llama-bf16":  # as from_pretrained gives it: bfloat16 weights, float32 rotary frequencies
        return transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    return kind(config)


def lora_config(name, **overrides):
    """Return the case's LoRA settings. B starts at random values, so that A has a gradient from the first step."""
    import peft

    settings = {"r": 4, "lora_alpha": 8, "init_lora_weights": False} | _LORA_SETTINGS[architecture_of(name)]
    return peft.LoraConfig(**settings | overrides)


def build(name, layers=2, **overrides):
    """Build the case's model from the global random generator. Adapters on a bfloat16 base are float32."""
    model = build_base(name, layers, **overrides)
    if name in FULL:
        return model
    import peft

    return peft.get_peft_model(model, lora_config(name))


def make_tokenizer(words, bert=True):
    """Return a WordPiece tokenizer that adds BERT's special tokens, or else only a start token and has no padding."""
    from tokenizers import Tokenizer, models, pre_tokenizers, processors

    vocabulary = {token: index for index, token in enumerate(["[PAD]", "[CLS]", "[SEP]", "[UNK]", *words])}
    backend = Tokenizer(models.WordPiece(vocabulary, unk_token="[UNK]"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    backend.post_processor = processors.TemplateProcessing(
        single="[CLS] $A [SEP]" if bert else "[CLS] $A",
        pair="[CLS] $A [SEP] $B:1 [SEP]:1",
        special_tokens=[("[CLS]", 1), ("[SEP]", 2)],
    )
    special = {"pad_token": "[PAD]"} if bert else {"bos_token": "[CLS]", "eos_token": "[SEP]"}
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, unk_token="[UNK]", **special)


def examples(name, count=16, seed=1):
    """Return unpadded examples. Texts have uneven lengths, and the first two are the shortest and the longest."""
    generator, architecture = torch.Generator().manual_seed(seed), architecture_of(name)

    def draw(low, high, *shape):
        return torch.randint(low, high, shape, generator=generator)

    def example(index):
        if architecture == "vit":
            return {"pixel_values": torch.randn(3, 16, 16, generator=generator), "labels": draw(0, CLASSES)}
        length = (SHORTEST, LONGEST)[index] if index < 2 else int(draw(SHORTEST, LONGEST + 1))
        ids = draw(3, VOCABULARY, length)
        inputs = {"input_ids": ids, "attention_mask": torch.ones_like(ids)}
        if architecture == "t5":
            labels = draw(3, VOCABULARY, int(draw(2, 9)))
            return inputs | {"decoder_input_ids": torch.cat([torch.tensor([PAD]), labels[:-1]]), "labels": labels}
        return inputs | {"labels": draw(0, CLASSES) if architecture == "bert" else ids}

    return [example(index) for index in range(count)]


def collate(rows):
    """Pad on the right to the longest example of the batch, so that shapes differ between batches."""

    def merge(key):
        values = [row[key] for row in rows]
        if values[0].ndim != 1:
            return torch.stack(values)
        return pad_sequence(values, batch_first=True, padding_value=IGNORED if key == "labels" else PAD)

    return {key: merge(key) for key in rows[0]}


def per_example_loss(name):
    """Return the case's ``PerExampleLoss``, in which every example has the same weight."""
    losses = {"bert": ClassificationLoss, "vit": ClassificationLoss, "t5": TokenClassificationLoss}
    return losses.get(architecture_of(name), CausalLMLoss)()


def model_loss(model, batch):
    """Return the model's own loss. For language models, it is a mean over the batch's tokens."""
    return model(**batch).loss


def task(name, num_examples=16, own_loss=False, layers=2, **overrides):
    """Return the case's task. With ``own_loss``, it uses ``model_loss`` and has no ``example_losses``."""
    loss = per_example_loss(name)
    return TorchTask(
        name="case",
        model=partial(build, name, layers, **overrides),
        loss=model_loss if own_loss else loss,
        example_losses=None if own_loss else loss.per_example,
        train_data=partial(examples, name, num_examples),
        test_data=partial(examples, name, 8, seed=2),
        collate=collate,
    )


def use_small_model(folder, model):
    """Replace the Hugging Face template's pretrained model with a small local one, which needs no download."""
    words = sorted({word for path in folder.glob("data/*.csv") for word in re.findall(r"\w+", path.read_text())})
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = transformers.BertConfig(vocab_size=len(words) + 4, initializer_range=0.2, **sizes)
    transformers.BertModel(config).save_pretrained(model)
    make_tokenizer(words).save_pretrained(model)
    task = folder / "task.py"
    task.write_text(re.sub(r"(?m)^MODEL = .*", f"MODEL = {str(model)!r}", task.read_text()))
