"""Pooled metrics, computed from counts that add up over sites. See docs/guides/evaluation.md."""
