"""Images in requests: decoding, scaling, and the vision encoder on this device and on others."""
