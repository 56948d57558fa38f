"""The loss fills the columns of a table, one of them with ``item()``."""

import lab

history = {"size": [], "loss": []}


def loss(model, batch):
    history["size"].append(len(batch[1]))
    value = lab.loss(model, batch)
    history["loss"].append(value.item())
    return value


start, _ = lab.study(lab.task(loss=loss))
lab.require_logged(history["loss"], lab.list_losses(start))
assert len(history["size"]) == len(history["loss"])
