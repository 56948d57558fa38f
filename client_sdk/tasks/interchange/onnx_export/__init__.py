"""Export of PyTorch and tabular models to ONNX, verified with onnxruntime."""
