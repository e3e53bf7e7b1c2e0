"""Progress messages, with timestamps that can be compared with the nodes' logs."""

import datetime
import sys


def say(text):
    now = datetime.datetime.now(datetime.UTC)
    print(f"{now:%H:%M:%S.%f}"[:-3], text, file=sys.stderr, flush=True)
