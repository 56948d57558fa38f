// The operator's dashboard: its routes, charts and filters.
import { drawCharts } from "./charts.js";
import { getPath, start, view } from "./live.js";

const ROUTE = /^\/(runs|sites|audit|runs\/[\w.-]+\/[a-z]+)$/;

view.addEventListener("change", ({ target }) => {
  const query = new URLSearchParams(new FormData(target.form));
  // Metric names are percent-encoded in the form, because a page shows their control codes as escapes.
  if (query.has("metric")) query.set("metric", decodeURIComponent(query.get("metric")));
  location.hash = `${getPath()}?${query}`;
});
start({ routes: ROUTE, home: "/runs", command: "foedus dashboard", onChange: drawCharts });
