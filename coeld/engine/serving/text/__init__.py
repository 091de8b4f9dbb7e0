"""Converts between text and tokens: chat templates, tokenizer, grammars and output parsing."""
