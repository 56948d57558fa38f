"""A forward hook collects the activations inside a frozen encoder."""

import lab

activations = []


def model():
    module = lab.frozen_network()
    module[0][1].register_forward_hook(lambda _layer, _inputs, output: activations.append(output))
    return module


start, _ = lab.study(lab.task(model), lab.frozen_network)
lab.require_logged(activations, start[0][:2](lab.draw().tensors[0]))
