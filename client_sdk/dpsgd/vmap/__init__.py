"""The default path of DP-SGD: ``torch.func.vmap`` over the loss of one example."""
