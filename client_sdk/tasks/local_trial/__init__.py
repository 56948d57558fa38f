"""The local trial: a plan against ordinary training, on a site's own records. See docs/design/local-trial.md."""
