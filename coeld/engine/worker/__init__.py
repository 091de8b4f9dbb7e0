"""The worker process, which runs everything that needs ONNX Runtime or Pillow."""
