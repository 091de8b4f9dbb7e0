"""Weight transfers between devices, and which weights this disk keeps."""
