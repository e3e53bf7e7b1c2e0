"""Runs the commands of a page of the manual, as a reader would."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import time
from pathlib import Path

from commands import TALLYKEEP, TIMEOUT_S, CommandError
from tallykeep_testing import ROOT
from tallykeep_testing.markdown import code_blocks, code_spans

# Saves and restores exported variables, so that separate commands behave as in one terminal.
SCRIPT = "touch .exported; . ./.exported\n{}\nexport -p > .exported"


class Page:
    """The shell commands of a page of the manual, from its code blocks and inline code.

    The commands run in `folder`, which imitates a clone of the repository. `not_run` contains the
    commands that have not yet run successfully."""

    def __init__(self, path: str, folder: Path) -> None:
        text = (ROOT / path).read_text()
        inline = [
            span
            for span in code_spans(text)
            if re.match(r"(docker|helm|kubectl|tallykeep)\s", span)
        ]
        self.commands = {command.strip() for command in code_blocks(text, "sh") + inline}
        self.not_run = set(self.commands)
        self.folder = folder
        for name in ("cluster/docker", "cluster/helm"):
            shutil.copytree(ROOT / name, folder / name)
        (folder / "bin").mkdir()
        (folder / "bin/tallykeep").symlink_to(TALLYKEEP)

    def find(self, part: str) -> str:
        """Returns the only block or command that contains `part`."""
        found = [command for command in self.commands if part in command]
        assert len(found) == 1, f"{part!r} is in {found}"
        return found[0]

    def run(self, part: str, replace: dict[str, str] | None = None) -> str:
        """Runs the command that contains `part`, after applying `replace`. Returns its output."""
        script = command = self.find(part)
        for old, new in (replace or {}).items():
            assert old in script, f"{old!r} is not in {script}"
            script = script.replace(old, new)
        output = self.shell(script)
        self.not_run.discard(command)
        return output

    def shell(self, script: str) -> str:
        """Runs a script with the variables that earlier scripts exported, and returns its output.

        Raises `CommandError` if any command fails."""
        started = time.monotonic()
        # Capture the output in a file, because a pipe would stay open while a background job runs.
        with open(self.folder / ".output", "w+") as file:
            result = subprocess.run(
                ["bash", "-euo", "pipefail", "-c", SCRIPT.format(script)],
                cwd=self.folder,
                env=os.environ | {"PATH": f"{self.folder}/bin:{os.environ['PATH']}"},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                timeout=2 * TIMEOUT_S,
            )
            file.seek(0)
            output = file.read()
        print(f"$ {script}\n{output}({time.monotonic() - started:.0f} s)\n", flush=True)
        if result.returncode != 0:
            raise CommandError(output)
        return output
