"""Sites with a budget count a double entry and oversampled rows once. A script approves the study."""

import clinic
import foedus
from administrator import approve_study

values, labels = clinic.draw()
drawn = {"north": [*range(400), 0], "south": [*range(400), *[*range(20)] * 9]}
tasks = {site: clinic.task(rows=(values[rows], labels[rows])) for site, rows in drawn.items()}
policy = {"approve_studies": True, "datasets": {"risk": {"max_epsilon": 8.0}}}
with foedus.local_federation(tasks, policy=policy) as federation:
    run = federation.client.submit({"rounds": 3, "privacy": {"target_epsilon": 8}}, tasks["north"])
    for site in tasks:
        approve_study(federation.folder / site)
    run = federation.client.wait(run)
    assert run.state == "finished", run.reason
    sizes = {(one.site, one.num_examples) for one in run.rounds[-1].participations if one.num_examples}
    assert sizes == {("north", 400), ("south", 400)}, sizes
