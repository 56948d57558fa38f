"""A pre-hook scales the model's input."""

import lab


def model():
    module = lab.network()
    module.register_forward_pre_hook(lambda _module, inputs: (2 * inputs[0],))
    return module


lab.study(lab.task(model), loss=lambda model, batch: lab.loss(model, [2 * batch[0], batch[1]]))
