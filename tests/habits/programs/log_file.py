"""The loss prints its value to a file."""

from pathlib import Path

import lab

path = Path("losses.txt")


def loss(model, batch):
    value = lab.loss(model, batch)
    with path.open("a") as file:
        print(f"{value:.6f}", file=file)
    return value


start, _ = lab.study(lab.task(loss=loss))
lab.require_logged(map(float, path.read_text().split()), lab.list_losses(start))
