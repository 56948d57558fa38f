"""A backward hook logs the norm of a layer's gradient."""

import lab

norms = []


def model():
    module = lab.network()
    module[2].register_full_backward_hook(lambda _layer, _inputs, outputs: norms.append(outputs[0].norm().item()))
    return module


lab.study(lab.task(model))
assert len(norms) >= lab.NUM_PASSES
