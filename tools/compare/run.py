"""What all runs of tools/compare.sh have in common."""

import argparse
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def say(text):
    print(text, file=sys.stderr, flush=True)


def absolute(text):
    """An argument that is a path. The processes run in folders of their own."""
    return Path(text).absolute()


def arguments():
    """A parser with the arguments that all runs have."""
    parser = argparse.ArgumentParser(prog="tools/compare.sh")
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--seconds", type=int, required=True)
    parser.add_argument("--warm-up", type=int, required=True)
    parser.add_argument("--binary", type=absolute, required=True)
    parser.add_argument("--output", type=absolute, required=True)
    parser.add_argument("--write", action="store_true")
    return parser
