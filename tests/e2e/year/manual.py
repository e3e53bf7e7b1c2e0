"""Takes commands from the manual, so that the test runs them as they are written."""

import re
import textwrap
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def find_command(place, words, replacements=None):
    """Returns the first `sh` block or code span with these words in `place`, which is `PAGE` or `PAGE#ANCHOR`.

    `replacements` has real values for the examples in it, such as an address."""
    page, _, anchor = place.partition("#")
    text = (DOCS / page).read_text()
    if anchor:
        sections = re.split(r"(?m)^##+ (.*)$", text)
        anchors = [re.sub("[`?]", "", title).lower().replace(" ", "-") for title in sections[1::2]]
        text = dict(zip(anchors, sections[2::2], strict=True))[anchor]
    pieces = re.findall(r"```(\w+)\n(.*?) *```|`([^`]+)`", text, re.S)
    commands = [textwrap.dedent(block) if kind == "sh" else span for kind, block, span in pieces]
    command = next((one for one in commands if words in one), None)
    assert command, f"{place} has no command with `{words}`"
    for example, value in (replacements or {}).items():
        assert example in command, f"{command} lacks {example}"
        command = command.replace(example, str(value))
    return command
