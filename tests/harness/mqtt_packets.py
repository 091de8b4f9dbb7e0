"""Encodes MQTT packets, for clients that the tests play themselves."""

import struct


def text(value: str) -> bytes:
    return struct.pack("!H", len(value)) + value.encode()


def packet(kind: int, body: bytes) -> bytes:
    length, left = bytearray(), len(body)
    while True:
        length.append(left & 0x7F | (0x80 if left > 0x7F else 0))
        left >>= 7
        if not left:
            return bytes([kind]) + bytes(length) + body


def connect(client: str, keep_alive_s: int = 60) -> bytes:
    return packet(0x10, text("MQTT") + struct.pack("!BBH", 4, 2, keep_alive_s) + text(client))


def subscribe(topic: str) -> bytes:
    return packet(0x82, b"\0\1" + text(topic) + b"\0")
