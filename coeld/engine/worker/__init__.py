"""Implements the worker process, which does the engine's work with large or risky libraries.

The engine starts a worker for one job, and ends it to get all of its memory back
(coeld.engine.model.worker_client). A crash or a hang of a library costs only the running call.

    images.py        decodes images (`image_decoding.py`), and runs the vision encoder
    texts.py         runs embedding models and rerankers (`encoder.py`)
    kernels.py       gives the reference for the kernels' check, and times them (`timing.py`)
    gpu.py           runs matrix products and experts on a GPU
    schema_check.py  checks finished values against their JSON schemas (`patterns.py`)

Each job has a process of its own, so that an embedding never waits for an image.
"""
