"""Signed studies, by which a site checks who asked without trusting the server. See docs/design/studies.md."""
