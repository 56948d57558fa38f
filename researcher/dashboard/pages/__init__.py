"""The styles, templates and figures that the dashboard and the HTML report share."""
