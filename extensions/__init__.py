"""Optional features. The core loads them only through ``foedus.core.extensions``."""
