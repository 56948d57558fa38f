"""A forward hook passes a layer's activations to a penalty in the loss."""

import lab

features = {}


def model():
    module = lab.network()
    module[1].register_forward_hook(lambda _layer, _inputs, output: features.update(hidden=output))
    return module


def loss(model, batch):
    return lab.loss(model, batch) + features["hidden"].square().mean()


lab.study(lab.task(model, loss), loss=lambda model, batch: lab.loss(model, batch) + model[:2](batch[0]).square().mean())
assert 0 <= features["hidden"].abs().max().item() <= 1
