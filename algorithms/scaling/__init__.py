"""The common scale of the columns that enter ``foedus.Standardize``. See docs/design/scaling.md."""
