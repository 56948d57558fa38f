"""One task trains with DP-SGD, and then without it as a baseline."""

import foedus
import lab

task = lab.task(lab.frozen_network)
start, _ = lab.study(task, lab.frozen_network)
history = foedus.simulate({"north": task}, model=task.initial(0), rounds=lab.ROUNDS, training=lab.PLAN["training"])
lab.compare(history.model, lab.train(start, lab.loss, lab.draw(), clip_norm=1e9))
