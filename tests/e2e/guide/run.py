"""Runs the guide's application code as a reader would: run.py js|python [PAGE...]

The suites `js` and `python` call this. It runs each page of docs/guide that has both `js` and
`python` blocks, against a new node. CONTRIBUTING.md describes how to write such a page.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).parents[2] / "support"))

from tallykeep_testing import BINARY, ROOT, SNAPSHOT_LOG_BYTES, Failure
from tallykeep_testing.ports import free_port

TIMEOUT_S = 180
NODE_MODULES = Path(os.environ.get("GUIDE_NODE_MODULES", ROOT / "clients/js/node_modules"))
BLOCK = re.compile(
    r"(?ms)^(?: *<!-- (?P<note>not run: [^\n]*|only: \w+) -->\n)?"
    r" *```(?P<language>\w*)\n(?P<text>.*?)^ *```\n"
)
FILE_NAME = re.compile(r"(?://|#) ([\w./-]+\.(?:c?js|py))\n")
# UUIDs, request ids and times differ between runs.
VOLATILE = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}|[0-9a-f]{32}|\d{13}|[\d-]{10}T[\d:.]+Z")
SEPARATOR = "=== end of step ==="
# The statements that run a shell script, and that end a step. The script's variables persist.
SHELL = ". ./.variables; set -ae\n{}\nexport -p >.variables"
STATEMENTS = {
    "js": (
        '(await import("node:child_process")).execFileSync("bash", ["-c", {}], {{stdio: "inherit"}});',
        f'console.log("{SEPARATOR}");',
    ),
    "python": (
        '__import__("subprocess").run(["bash", "-c", {}], check=True)',
        f'print("{SEPARATOR}")',
    ),
}


class Step(NamedTuple):
    """A block to run, and its expected output if the page shows one."""

    language: str
    text: str
    output: str | None = None


def is_application_page(text):
    return "```js\n" in text and "```python\n" in text


def parse_steps(page, language):
    """Returns the blocks that a reader who uses `language` runs.

    An output belongs to all blocks that are directly above it, which may be in both languages."""
    steps, awaits_output, end = [], False, 0
    for block in BLOCK.finditer(page):
        text = textwrap.dedent(block["text"])
        awaits_output &= not page[end : block.start()].strip()
        end = block.end()
        if block["language"] == "text":
            if awaits_output:
                steps[-1] = steps[-1]._replace(output=text.rstrip())
            awaits_output = False
        elif block["language"] in ("sh", language) and block["note"] in (None, f"only: {language}"):
            steps.append(Step(block["language"], text))
            awaits_output = True
    return steps


def to_statements(step, language):
    """Returns the part of the page's program that performs a step."""
    run_shell, end_step = STATEMENTS[language]
    name = FILE_NAME.match(step.text) if step.language == language else None
    if name and name[1].startswith("examples/"):
        excerpt, source = step.text[name.end() :], "\n" + (ROOT / name[1]).read_text()
        if not any("\n" + textwrap.indent(excerpt, "  " * depth) in source for depth in range(9)):
            raise Failure(f"{name[1]} lacks this excerpt:\n{excerpt}")
        code = ""
    elif name or step.language == "sh":
        script = f"cat >{name[1]} <<'END OF FILE'\n{step.text}END OF FILE" if name else step.text
        code = run_shell.format(json.dumps(SHELL.format(script), ensure_ascii=False))
    else:
        code = step.text
    return f"{code}\n{end_step}\n"


def run_program(program, language, folder):
    """Starts a node and runs a program beside it. Returns the program's output for each step."""
    node_port = free_port()
    ports = {"3000": free_port(), "8000": free_port(), "7999": free_port()}
    ports |= dict.fromkeys(("7001", "7002", "7003"), node_port)
    program = re.sub(
        r"(?<=127\.0\.0\.1:)(\d{4})\b|(?<=listen\()3000|(?<=--port )[38]000",
        lambda port: str(ports.get(port[0], port[0])),
        program,
    )
    (folder / "node_modules").mkdir()
    if language == "js":
        for package in NODE_MODULES.iterdir():
            (folder / "node_modules" / package.name).symlink_to(package)
        (folder / "node_modules/tallykeep-client").symlink_to(NODE_MODULES.parent)
    (folder / "examples").symlink_to(ROOT / "examples")
    (folder / ".bin").mkdir()
    (folder / ".bin/tallykeep").symlink_to(Path(BINARY).resolve())
    (folder / "package.json").write_text('{"type":"module"}')
    (folder / ".variables").touch()
    (folder / f"page.{language}").write_text(program)
    environment = {name: value for name, value in os.environ.items() if "TALLYKEEP" not in name}
    environment |= {
        "PATH": f"{folder}/.bin:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONUNBUFFERED": "1",
        "TALLYKEEP_URL": f"tallykeep://127.0.0.1:{node_port}",
        "TALLYKEEP__SNAPSHOT_LOG_BYTES": str(SNAPSHOT_LOG_BYTES),
    }
    script = f"""
        tallykeep dev --http-listen 127.0.0.1:{node_port} &>node.log &
        tallykeep status --wait-ready 60s >&2 &&
          {"node" if language == "js" else "python"} page.{language} >output"""
    with (folder / "errors").open("w") as errors:
        process = subprocess.Popen(
            ["bash", "-c", script],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=errors,
            stderr=errors,
            start_new_session=True,
        )
    try:
        code = process.wait(TIMEOUT_S)
    except subprocess.TimeoutExpired:
        code = "a timeout"
    finally:
        # This also ends the servers that the page has started.
        os.killpg(process.pid, signal.SIGKILL)
    if code != 0:
        raise Failure(f"ended with {code}:\n{(folder / 'errors').read_text()[-3000:]}")
    return (folder / "output").read_text().split(f"{SEPARATOR}\n")[:-1]


def matches(shown, printed):
    pattern = re.escape(VOLATILE.sub("_", shown)).replace("…", ".*")
    return re.fullmatch(pattern, VOLATILE.sub("_", printed.rstrip()), re.DOTALL)


def test_page(path, language):
    """Returns a description of each problem with a page."""
    steps = parse_steps(path.read_text(), language)
    try:
        program = "".join(to_statements(step, language) for step in steps)
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            outputs = run_program(program, language, Path(folder))
    except Failure as failure:
        return [str(failure)]
    return [
        f"{step.text}printed:\n{printed}instead of:\n{step.output}"
        for step, printed in zip(steps, outputs, strict=True)
        if step.output is not None and not matches(step.output, printed)
    ]


def main(language, *pages):
    paths = [Path(page) for page in pages] or sorted((ROOT / "docs/guide").rglob("*.md"))
    paths = [path for path in paths if is_application_page(path.read_text())]
    if not paths:
        sys.exit("no page has both `js` and `python` blocks")
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        results = list(pool.map(lambda path: test_page(path, language), paths))
    for path, problems in zip(paths, results, strict=True):
        print("FAILED" if problems else "ok", path.name, *(f"\n{one}\n" for one in problems))
    sys.exit(any(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
