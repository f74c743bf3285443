"""Run the credential plugin of a kubeconfig as kubectl does.

The library's runner hides login prompts, ignores `provideClusterInfo`, and does not find a relative command.
"""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import suppress
from typing import Any, Final

import anyio
import anyio.to_thread
from kubernetes_asyncio.config import ConfigException
from kubernetes_asyncio.config.kube_config import ConfigNode, FileOrData, KubeConfigLoader

_CLUSTER_KEYS: Final = ("server", "tls-server-name", "insecure-skip-tls-verify", "proxy-url", "disable-compression")
_REPLY_BYTES: Final = 1 << 20


class PluginAwareLoader(KubeConfigLoader):
    """Loads one context of a kubeconfig."""

    def __init__(self, config: Any, context: str, **options: Any) -> None:
        super().__init__(config, context, **options)
        self._entries = config

    async def load_from_exec_plugin(self) -> bool:
        """Take a token, a client certificate, or both from the plugin."""
        names = (self.current_context or {})["context"]
        user, cluster = (self._entries[f"{kind}s"].get_with_name(names[kind])[kind] for kind in ("user", "cluster"))
        status = await _run_plugin(user["exec"], cluster)
        if status.get("token"):
            self.token: str = f"Bearer {status['token']}"
        if status.get("clientCertificateData"):
            self.cert_file: str | None = _write_pem(status, "clientCertificateData")
            self.key_file: str | None = _write_pem(status, "clientKeyData")
        return True


async def _run_plugin(plugin: ConfigNode, cluster: ConfigNode) -> dict[str, str]:
    """Return the `status` of the plugin's reply. Its standard error is the user's."""
    command = str(plugin["command"])
    if os.path.dirname(command):
        command = os.path.join(os.path.dirname(plugin.path or ""), command)
    what = f"its credential plugin {command}"
    spec: dict[str, Any] = {"interactive": plugin.safe_get("interactiveMode") != "Never" and os.isatty(0)}
    if plugin.safe_get("provideClusterInfo"):
        spec["cluster"] = await anyio.to_thread.run_sync(_describe_cluster, cluster)
    request = {"apiVersion": plugin["apiVersion"], "kind": "ExecCredential", "spec": spec}
    environment = os.environ | {each["name"]: each["value"] for each in plugin.safe_get("env") or ()}
    try:
        process = await anyio.open_process(
            [command, *(plugin.safe_get("args") or ())],
            stdin=None if spec["interactive"] else subprocess.DEVNULL,
            stderr=None,
            env=environment | {"KUBERNETES_EXEC_INFO": json.dumps(request)},
        )
    except OSError as error:
        advice = plugin.safe_get("installHint") or ""
        raise ConfigException(f"{what} cannot be started ({error.strerror}). {advice}".strip()) from None
    reply = b""
    async with process:
        assert process.stdout is not None
        async for chunk in process.stdout:
            reply = (reply + chunk)[:_REPLY_BYTES]
    if process.returncode:
        raise ConfigException(f"{what} ended with exit code {process.returncode}")
    with suppress(ValueError, KeyError, TypeError):
        status = dict(json.loads(reply)["status"])
        if status.get("token") or (status["clientCertificateData"] and status["clientKeyData"]):
            return status
    raise ConfigException(f"{what} returned neither a token nor a certificate with its key")


def _describe_cluster(cluster: ConfigNode) -> dict[str, Any]:
    described = {key: cluster.safe_get(key) for key in _CLUSTER_KEYS if key in cluster}
    directory = os.path.dirname(cluster.path or "")
    if authority := FileOrData(cluster, "certificate-authority", file_base_path=directory).as_data():
        described["certificate-authority-data"] = authority
    for extension in cluster.safe_get("extensions") or ():
        if extension["name"] == "client.authentication.k8s.io/exec":
            described["config"] = extension["extension"]
    return described


def _write_pem(status: Any, key: str) -> str | None:
    """Return a private temporary file, which the library removes at exit."""
    return FileOrData(status, None, data_key_name=key, base64_file_content=False).as_file()
