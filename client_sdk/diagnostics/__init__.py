"""What a site shows its administrator: ``foedus site doctor``, ``preview``, the dashboard and Prometheus metrics."""
