"""Installs the packed clients outside the checkout, and tests applications that use them.

The Python applications are those of docs/clients/python-frameworks.md, behind nginx.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from examples import NGINX, NGINX_CONF, SOURCES, send_request
from tallykeep_testing import ROOT
from tallykeep_testing.client_pages import find_block
from tallykeep_testing.cluster import running_cluster
from tallykeep_testing.markdown import code_blocks, code_spans
from tallykeep_testing.ports import free_ports
from tallykeep_testing.wait import wait_for

PAGE = (ROOT / "docs/clients/python-frameworks.md").read_text()
# For each section of the page: its row in the table of commands, the file that gets the lines for
# nginx, and a part of those lines.
FRAMEWORKS = {
    "Django": ("Django", "shop/wsgi.py", "application = trust_nginx"),
    "Django REST framework": ("Django", "shop/wsgi.py", "application = trust_nginx"),
    "Flask": ("Flask", "app.py", "app.wsgi_app = trust_nginx"),
    "FastAPI": ("FastAPI", "app.py", "name_local_caller"),
}


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns the `bin` directory of a new environment with the client's wheel and the servers."""
    folder = tmp_path_factory.mktemp("python")
    subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    pip = [folder / "bin/pip", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "wheel", "--no-deps", ROOT / "clients/python"], cwd=folder, check=True)
    lines = (ROOT / "clients/python/requirements.txt").read_text().splitlines()
    (folder / "pins.txt").write_text("\n".join(line for line in lines if "==" in line))
    packages = ["django", "djangorestframework", "fastapi", "flask", "gunicorn", "uvicorn"]
    install = [*pip, "install", "--constraint", "pins.txt", *folder.glob("*.whl"), *packages]
    subprocess.run(install, cwd=folder, check=True)
    return folder / "bin"


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with running_cluster(1) as cluster:
        yield f"tallykeep://{cluster.hosts[0]}"


@contextmanager
def serving(command: list[str], folder: Path, environment: dict[str, str]) -> Iterator[None]:
    with subprocess.Popen(command, cwd=folder, env=environment) as process:
        try:
            yield
        finally:
            process.terminate()


def create_project(framework: str, folder: Path, environment: dict[str, str]) -> None:
    """Writes a section's application, with the page's lines for nginx."""
    section = PAGE.split(f"\n## {framework}\n")[1].split("\n## ")[0]
    section = section.replace("startproject api", "startproject shop").replace("# api/", "# shop/")
    for command in code_blocks(section, "sh")[:-2]:
        subprocess.run(command, shell=True, cwd=folder, env=environment, check=True)
    for code in (*code_blocks(section, "python"), find_block("# proxy.py")):
        (folder / code.splitlines()[0].removeprefix("# ")).write_text(code)
    _, path, lines = FRAMEWORKS[framework]
    with (folder / path).open("a") as file:
        file.write(find_block(lines))


def request_directly(address: str | tuple[str, int]) -> int:
    """Sends a request without a forwarding header, as a health check does. Returns its status."""
    with socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET) as local:
        local.settimeout(60)
        local.connect(address)
        local.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        with local.makefile("rb") as response:
            return int(response.read().split()[1])


@pytest.mark.skipif(not NGINX[0], reason="nginx is not installed (Debian: nginx)")
@pytest.mark.parametrize("transport", ["tcp", "unix"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_visitors_behind_nginx_have_their_own_counts(
    framework: str, transport: str, programs: Path, url: str
) -> None:
    with ExitStack() as stack:
        # The path of a Unix socket must be short, which pytest's own directories are not.
        folder = Path(stack.enter_context(TemporaryDirectory()))
        path = f"{programs}:{os.environ['PATH']}"
        environment = {"PATH": path, "HOME": str(folder), "TALLYKEEP_URL": url}
        create_project(framework, folder, environment)
        front, port = free_ports(2)
        row = PAGE.split(f"\n| {FRAMEWORKS[framework][0]} |")[1].splitlines()[0]
        command, (location,) = code_spans(row)[transport == "unix"], code_blocks(PAGE, "nginx")
        if transport == "unix":
            (line,) = code_spans(PAGE, "proxy_pass ")
            location = location.replace("proxy_pass http://127.0.0.1:8000;", line)
        command, location = (
            text.replace("8000", str(port)).replace("/run/", f"{folder}/")
            for text in (command, location)
        )
        server = f"server {{ listen 127.0.0.1:{front}; {location} }}"
        config = NGINX_CONF.replace("include cluster/nginx/tallykeep.conf;", server)
        (folder / "nginx.conf").write_text(config)
        stack.enter_context(serving(shlex.split(command), folder, environment))
        stack.enter_context(serving(list(NGINX), folder, environment))

        def visit(source: str, forged: str = "") -> int:
            headers = {"X-Forwarded-For": forged} if forged else {}
            return send_request(f"127.0.0.1:{front}", source=source, headers=headers).status

        wait_for("the application responds", lambda: visit(next(SOURCES)) != 502)
        assert [visit(next(SOURCES)) for _ in range(5)] == [200] * 5
        visitor = next(SOURCES)
        assert [visit(visitor, f"192.0.2.{host}") for host in range(3)] == [200, 200, 429]
        address = f"{folder}/app.sock" if transport == "unix" else ("127.0.0.1", port)
        assert request_directly(address) == 200


def test_commonjs_express_application_passes_its_jest_tests(tmp_path: Path, url: str) -> None:
    client = ROOT / "clients/js"
    shutil.copytree(client / "test/support/shop", tmp_path, dirs_exist_ok=True)
    subprocess.run(
        ["npm", "pack", "--silent", "--ignore-scripts", client], cwd=tmp_path, check=True
    )
    versions = json.loads((client / "package.json").read_text())["devDependencies"]
    packages = [f"{name}@{versions[name]}" for name in ("express", "express-rate-limit", "jest")]
    install = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
    subprocess.run([*install, *tmp_path.glob("*.tgz"), *packages], cwd=tmp_path, check=True)
    jest = ["node_modules/.bin/jest", "--cacheDirectory=cache"]
    subprocess.run(jest, cwd=tmp_path, env=os.environ | {"TALLYKEEP_URL": url}, check=True)
