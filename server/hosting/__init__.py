"""A federation's state in PostgreSQL and an object store: set-up, ownership checks and migration."""
