"""The commands and the dashboard with which a researcher submits and follows runs."""
