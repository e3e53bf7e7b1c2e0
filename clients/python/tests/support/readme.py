"""The code blocks of the client's README, which tests follow literally."""

import re
import shlex
from pathlib import Path

from .installed import InstalledCluster

README = (Path(__file__).parents[2] / "README.md").read_text()


def find_block(text: str) -> str:
    """Returns the only code block that contains ``text``."""
    blocks: list[str] = re.findall(r"```\w+\n([^`]*)```", README)
    (block,) = [one for one in blocks if text in one]
    return block


def run_command(cluster: InstalledCluster, text: str) -> str:
    """Runs the ``tallykeep`` command that contains ``text``, and returns its output."""
    return cluster.run(*shlex.split(find_block(text))[1:])
