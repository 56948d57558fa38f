"""The keys of ``[data]`` in ``policy.toml``. ``extensions.tables`` reads the files that they name."""
