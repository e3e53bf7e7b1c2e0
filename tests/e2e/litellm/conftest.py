"""LiteLLM's proxy with a `TokenBudget`, set up as in docs/clients/litellm.md."""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from provider import Provider
from tallykeep_testing.client_pages import find_block, run_command
from tallykeep_testing.http import get
from tallykeep_testing.installed import InstalledCluster, installed_cluster
from tallykeep_testing.ports import free_ports
from tallykeep_testing.wait import wait_for

# Without this setting, LiteLLM downloads its price list when it is imported.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

MODELS = {
    "gpt": "openai/gpt-4o-mini",
    "claude": "anthropic/claude-haiku-4-5",
    "gemini": "gemini/gemini-2.5-flash",
    "instruct": "text-completion-openai/gpt-3.5-turbo-instruct",
    "embed": "openai/text-embedding-3-small",
    "dall-e": "openai/dall-e-3",
    "gpt-image": "openai/gpt-image-1",
    "moderation": "openai/omni-moderation-latest",
    # LiteLLM has no metadata for these models.
    "own": "hosted_vllm/own",
    "own-embed": "hosted_vllm/own-embed",
    "described": "hosted_vllm/described",
    "down": "hosted_vllm/down",
    "gemini-down": "gemini/down",
}


@pytest.fixture(scope="session")
def node() -> Iterator[InstalledCluster]:
    with installed_cluster(1) as cluster:
        run_command(cluster, "policy put")
        yield cluster


@pytest.fixture(scope="session")
def url(node: InstalledCluster) -> str:
    return run_command(node, "tokens create")


@pytest.fixture(scope="session")
def provider() -> Iterator[Provider]:
    with Provider() as server, pytest.MonkeyPatch.context() as patch:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        # A call that ignores `api_base` must end here, and not at a real provider.
        patch.setenv("https_proxy", f"http://127.0.0.1:{server.server_port}")
        patch.setenv("no_proxy", "127.0.0.1,localhost")
        yield server
        server.is_closed.set()
        server.stop_streams.set()
        server.shutdown()


@pytest.fixture(scope="session")
def proxy(url: str, provider: Provider, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Starts the proxy, and yields its address."""
    folder = tmp_path_factory.mktemp("proxy")
    base = f"http://127.0.0.1:{provider.server_port}"
    models = [
        {
            "model_name": name,
            "litellm_params": {"model": model, "api_key": "none", "api_base": base},
            "model_info": {"max_output_tokens": 700} if name == "described" else {},
        }
        for name, model in MODELS.items()
    ]
    settings = {
        "model_list": models,
        "router_settings": {"num_retries": 0, "disable_cooldowns": True},
        "general_settings": {
            "custom_auth": "hooks.authenticate",
            "master_key": f"sk-{secrets.token_hex(24)}",
        },
    }
    (folder / "config.yaml").write_text(yaml.safe_dump(settings) + find_block("litellm_settings"))
    # Use a long timeout, so that a busy machine does not trigger the client's local fallback.
    module = find_block("budget = TokenBudget").replace("Client()", "Client(timeout_s=60)")
    (folder / "budgets.py").write_text(module)
    shutil.copy(Path(__file__).with_name("hooks.py"), folder)
    environment = os.environ | {
        "TALLYKEEP_URL": url,
        # LiteLLM's pass-through routes ignore the model list. Send them to the fake provider too.
        **{f"{name}_API_BASE": base for name in ("OPENAI", "ANTHROPIC", "GEMINI")},
        **{f"{name}_API_KEY": "none" for name in ("OPENAI", "ANTHROPIC", "GEMINI")},
    }
    (port,) = free_ports(1)
    program = Path(sys.executable).with_name("litellm")
    command = [program, "--config", "config.yaml", "--host", "127.0.0.1", "--port", str(port)]
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)

    def is_ready() -> bool:
        if process.poll() is not None:
            pytest.fail((folder / "log").read_text()[-4000:])
        return get(f"http://127.0.0.1:{port}/health/liveliness").status == 200

    try:
        wait_for("the proxy is ready", is_ready, timeout_s=600)
        yield f"127.0.0.1:{port}"
    finally:
        process.kill()
        process.wait()
