"""Finds and runs the code blocks of the Python client's README."""

import shlex

from . import ROOT
from .installed import InstalledCluster
from .markdown import parse_code

README = (ROOT / "clients/python/README.md").read_text()


def find_block(text: str) -> str:
    """Returns the only code block that contains ``text``."""
    (block,) = [code.text for code in parse_code(README) if code.language and text in code.text]
    return block


def run_command(cluster: InstalledCluster, text: str) -> str:
    """Finds the README's command that contains ``text``, runs it, and returns its output."""
    return cluster.run(*shlex.split(find_block(text))[1:])
