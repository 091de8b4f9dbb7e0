"""The lowest layer: computes on this device, with its kernels, weights, KV cache and offloading."""
