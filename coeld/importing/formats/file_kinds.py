"""Recognizes common kinds of files by their first bytes, for error messages. Pure."""

import re
from enum import StrEnum
from typing import Final


class FileKind(StrEnum):
    """Each value continues "it is"."""

    PDF = "a PDF"
    IMAGE = "an image"
    ARCHIVE = "an archive or an office document"
    SAFETENSORS = "a safetensors file"
    LFS_POINTER = "a Git LFS pointer"
    WEB_PAGE = "a web page"
    MODELFILE = "an Ollama Modelfile"


SIGNATURES: Final = {
    FileKind.PDF: rb"%PDF-\d",
    FileKind.IMAGE: rb"\xff\xd8\xff|\x89PNG|GIF8[79]a.*\x00|RIFF....WEBP|....ftyp(hei|mif|avi)",
    FileKind.ARCHIVE: rb"PK\x03\x04|\x1f\x8b|\xfd7zXZ|\x28\xb5\x2f\xfd|\xd0\xcf\x11\xe0",
    FileKind.SAFETENSORS: rb'....\x00{4}\{"',
    FileKind.LFS_POINTER: rb"version https://git-lfs",
    FileKind.WEB_PAGE: rb"(?i)\s*<(!doctype )?html",
    FileKind.MODELFILE: rb"(?i)(\xef\xbb\xbf)?([^\x00]*\n)?FROM \S",
}
HEAD_BYTES: Final = 4096


def kind_of(data: bytes) -> FileKind | None:
    head = data[:HEAD_BYTES]
    return next((k for k, sign in SIGNATURES.items() if re.match(sign, head, re.DOTALL)), None)
