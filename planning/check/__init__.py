"""``foedus plan check``: whether a plan can run with a given number of sites, on what terms, or what to change."""
