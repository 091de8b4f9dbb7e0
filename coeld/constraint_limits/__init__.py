"""Refuses schemas, grammars and regular expressions that are too large to compile. No I/O."""
