"""QLoRA tasks on a saved Llama, which learn to count."""

import foedus
import peft
import torch
import transformers


def list_rows(count):
    return [{"input_ids": [20 + row // 16, *(3 + (row + i) % 16 for i in range(7))]} for row in range(count)]


def list_options():
    settings = {"bnb_4bit_quant_type": "nf4", "bnb_4bit_compute_dtype": torch.bfloat16}
    config = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_use_double_quant=True, **settings)
    return {"quantization_config": config, "dtype": torch.bfloat16}


def make_lora():
    return peft.LoraConfig(r=4, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")


def load_base(base):
    return transformers.AutoModelForCausalLM.from_pretrained(base, **list_options())


def build_model(base):
    return peft.get_peft_model(load_base(base), make_lora())


def task(base, count=8, **options):
    return foedus.huggingface_task(
        name="qlora",
        model=base,
        objective="causal-lm",
        train_data=list_rows(count),
        test_data=list_rows(count + 8)[count:],
        peft_config=make_lora(),
        model_options=list_options(),
        **options,
    )


def batched_task(base, count=8):
    return task(base, count, independent_examples=True)


def trainer_task(base):
    def build():
        arguments = transformers.TrainingArguments(base, report_to=[], max_grad_norm=0)
        rows = [row | {"labels": row["input_ids"]} for row in list_rows(8)]
        return transformers.Trainer(build_model(base), arguments, train_dataset=rows)

    return foedus.from_trainer(build, name="qlora")
