"""The checks by which a site consents to an analytics query. ``extensions.analytics`` computes the answer."""
