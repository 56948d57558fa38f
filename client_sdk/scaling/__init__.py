"""The layer ``foedus.Standardize``, and the measurement of its columns at a site."""
