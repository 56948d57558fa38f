"""Parts that the operator's and the site's dashboards and reports share."""
