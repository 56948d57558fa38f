"""Parts that the server's and the site's dashboards, reports and health pages share."""
