"""The table is edited in place between two studies of a task with a frozen encoder."""

import lab

table = lab.draw()
task = lab.task(lab.frozen_network, data=lambda: table)
for _ in range(2):
    lab.study(task, lab.frozen_network, data=lambda: table)
    table.tensors[0].neg_()
