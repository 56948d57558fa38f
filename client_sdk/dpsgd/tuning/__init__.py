"""A site's part of ``privacy.tune = "auto"``: measuring statistics, and training with the chosen settings."""
