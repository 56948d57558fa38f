"""Small PyTorch programs on synthetic data, written as is usual in their fields and not adapted to DP-SGD."""

from . import frameworks, held_out, images, recipes, sequences, tables

PROGRAMS = {program.name: program for field in (tables, sequences, images, frameworks) for program in field.PROGRAMS}
HELD_OUT = {program.name: program for program in held_out.PROGRAMS}
RECIPES = {program.name: program for program in recipes.PROGRAMS}
