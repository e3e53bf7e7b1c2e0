"""Extracts code from Markdown, so that tests can run the manual as it is written."""

import re
import textwrap
from typing import NamedTuple

# Matches a fenced code block or an inline code span. A block may be indented, as in a list item.
_CODE = re.compile(r"(?ms)^ *```(?P<language>\w*)[^\n]*\n(?P<block>.*?)^ *```|`(?P<span>[^`]+)`")


class Code(NamedTuple):
    """A fenced code block, or an inline code span if `language` is None."""

    language: str | None
    text: str


def parse_code(page: str) -> list[Code]:
    """Returns all code blocks and inline spans in order. Blocks are dedented."""
    return [
        Code(match["language"], match["span"] or textwrap.dedent(match["block"]))
        for match in _CODE.finditer(page)
    ]


def code_blocks(page: str, language: str) -> list[str]:
    """Returns the text of each fenced block in `language`."""
    return [code.text for code in parse_code(page) if code.language == language]


def code_spans(page: str, prefix: str = "") -> list[str]:
    """Returns the text of each inline span that starts with `prefix`."""
    spans = (code.text for code in parse_code(page) if code.language is None)
    return [span for span in spans if span.startswith(prefix)]
