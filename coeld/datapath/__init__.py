"""A token's way: request, scheduler, session, passes, partners, frames.

No sockets and no ONNX Runtime here: they come in through `ports`.
"""
