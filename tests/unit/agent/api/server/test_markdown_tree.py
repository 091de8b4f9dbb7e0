"""Answers keep their code and structure, and none of their markup can load or run anything."""

import pytest

from coeld.agent.api.server import markdown_tree
from coeld.agent.api.server.markdown_tree import blocks
from coeld.errors import BadRequest


def outline(tree) -> str:
    if isinstance(tree, str):
        return tree
    tag, attributes, *children = tree
    return f"{tag}{[*attributes.values()] or ''}({''.join(map(outline, children))})"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("- Save:\n  ```yaml\n  a:\n    b:\n  ```", "ul(li(p(Save:)pre['yaml'](a:\n  b:\n)))"),
        ("1. Run:\n   ```\n   if a:\n       b", "ol(li(p(Run:)pre[''](if a:\n    b)))"),
        ("See\n| a |\n|--:|", "p(See)table(thead(tr(th['right'](a))))"),
        ("### Learning C#", "h3(Learning C#)"),
        ("2. a\n- [x] b", "ol[2](li(p(a)))ul(li[True](p(b)))"),
        ("- a\n  - b\n    - c", "ul(li(p(a)ul(li(p(b)ul(li(p(c)))))))"),
        ("[a](https://x.test/b_(c)) &amp;", "p(a['https://x.test/b_(c)'](a) &)"),
        (
            "http://x.test/__a__.py, b.py",
            "p(a['http://x.test/__a__.py'](http://x.test/__a__.py), b.py)",
        ),
        ("www.example.org", "p(a['http://www.example.org'](www.example.org))"),
        ("![a](https://x.test/b.png)", "p(a['https://x.test/b.png'](a))"),
        ("$a_1 * b_1$", "p(formula['a_1 * b_1', False]($a_1 * b_1$))"),
        (
            "So\n\\[\na\n=\n- b\n\\]",
            "p(So)p(formula['\\na\\n=\\n- b\\n', True](\\[\na\n=\n- b\n\\]))",
        ),
        ("$$ is the PID\n```\necho $$\n```", "p($$ is the PID)pre[''](echo $$\n)"),
    ],
)
def test_the_structure_is_kept(text: str, expected: str) -> None:
    assert "".join(outline(block["tree"]) for block in blocks(text)) == expected


@pytest.mark.parametrize(
    "text",
    ["<script>a</script>", "[a](javascript:b)", "![a](data:image/png;b)", "[a](/keys)", "$5 or $6"],
)
def test_html_other_links_and_prices_stay_text(text: str) -> None:
    assert blocks(text) == [{"line": 0, "tree": ["p", {}, text]}]


@pytest.mark.parametrize("text", [">" * 200 + "a", "*" * 2000 + "a" + "*" * 2000], ids=len)
def test_deep_nesting_is_refused_and_not_dropped(text: str) -> None:
    with pytest.raises(BadRequest, match="nested"):
        blocks(text)


def test_parsing_ends_at_its_limit_of_cpu_time(monkeypatch) -> None:
    monkeypatch.setattr(markdown_tree, "CPU_S_MAX", 0)
    with pytest.raises(BadRequest, match="too much"):
        blocks("*a* " * 10_000)
