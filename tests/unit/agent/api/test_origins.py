"""Wildcards in api.origins admit what they say, and no similar name."""

import pytest

from coeld.agent.api.server.gate import origin_pattern


@pytest.mark.parametrize(
    ("entry", "admitted", "refused"),
    [
        ("chrome-extension://*", "chrome-extension://abcdef", "https://chrome-extension"),
        ("https://*.example.com", "https://a.b.example.com", "https://a.example.com.test"),
        ("http://192.168.*", "http://192.168.1.7:3000", "http://192.168.example.com"),
        ("*://nas:*", "https://nas:8443", "https://mynas:8443"),
        ("https://Chat.example/", "https://chat.example", "https://chat-example"),
    ],
)
def test_an_entry_matches_only_its_origins(entry, admitted, refused):
    assert origin_pattern(entry).fullmatch(admitted)
    assert not origin_pattern(entry).fullmatch(refused)
    assert origin_pattern("*").fullmatch(refused)
