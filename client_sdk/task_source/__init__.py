"""A task's source files: discovery, digest, import, and copies of approved versions."""
