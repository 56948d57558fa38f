"""The cells, expressions and data dictionaries of tables, to which plans and policies refer."""
