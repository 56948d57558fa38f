"""Private LoRA fine-tuning at 100 hospitals, of which some drop out or attack (``foedus demo hundred``)."""
