// The site's dashboard: its routes, and the forms that record a decision.
import { post, refresh, start, view } from "./live.js";

const outcome = document.getElementById("outcome");

function report(text, tone) {
  outcome.textContent = text;
  outcome.className = `notice ${tone}`;
  outcome.hidden = !text;
}

view.addEventListener("submit", async ({ target }) => {
  const values = Object.fromEntries([...new FormData(target)].filter(([, value]) => value !== ""));
  const answer = await post("/decide", values)
    .then(async (response) => ({ ok: response.ok, text: await response.text() }))
    .catch(() => null);
  if (!answer) report("The dashboard did not answer. Check the decision with 'foedus site studies'.", "bad");
  else if (answer.ok) report(`Recorded: ${answer.text}`, "busy");
  else report(`Not recorded: ${answer.text}`, "bad");
  if (answer?.ok) for (const form of view.querySelectorAll("form")) form.reset();
  refresh();
});
view.addEventListener("click", ({ target }) => target.id === "print" && print());
addEventListener("hashchange", () => {
  report("", "");
  for (const form of view.querySelectorAll("form")) form.reset(); // the next study's page reuses these elements
});
start({ routes: /^\/studies(\/[\w.-]+)?$/, home: "/studies", command: "foedus site dashboard" });
