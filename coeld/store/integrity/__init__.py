"""Detects damage to the files of a store, and repairs what needs no other device."""
