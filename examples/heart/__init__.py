"""Heart disease prediction across four hospitals, without sharing patient records.

Each site trains ``task.task_for(hospital=...)``, ``plan.toml`` configures the run, and ``baseline`` trains the models
for comparison. The data are 740 real UCI records; see ``DATA.md``.
"""
