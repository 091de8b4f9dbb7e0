"""Puts the images of requests into prompts, and has them encoded here and on other devices. The
worker process decodes them (coeld.engine.worker.image_decoding)."""
