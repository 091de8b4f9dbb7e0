"""Computes experts with ONNX Runtime, on its CPU, WebGPU or CUDA execution provider.

All providers share `units`, which converts weights, and `graphs`. They differ in where they run:

- On the CPU (`cpu`), each expert is a session in the engine, which the operators run directly.
- A GPU's driver may crash, so it runs in a worker process (`client`, coeld.engine.worker.gpu).
  The operators offer their work to two callbacks (`hooks`), and `executor` decides what to take.
  `accelerator` starts all this, using what `calibration` has measured (`speeds`), and recovers from
  failures.

See docs/gpu.md.
"""
