"""Automatic DP-SGD settings (``privacy.tune = "auto"``). See docs/design/private-tuning.md."""
