"""A forward hook collects a layer's activations."""

import lab

activations = []


def model():
    module = lab.network()
    module[1].register_forward_hook(lambda _layer, _inputs, output: activations.append(output.detach().cpu()))
    return module


start, _ = lab.study(lab.task(model))
lab.require_logged(activations, start[:2](lab.draw().tensors[0]))
