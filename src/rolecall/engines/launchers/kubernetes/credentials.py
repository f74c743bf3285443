"""Find the cluster and the credentials for it: in the user's kubeconfig, or in the service account of this pod."""

from __future__ import annotations

import os
import ssl
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread

from rolecall.core.errors import ConfigError, summary_of
from rolecall.core.imports import require_package

with require_package("kubernetes_asyncio", needed_for="the engine `kubernetes`", extra="kubernetes"):
    import aiohttp
    from kubernetes_asyncio.client import ApiClient, Configuration
    from kubernetes_asyncio.config import ConfigException, load_incluster_config
    from kubernetes_asyncio.config.kube_config import KubeConfigMerger

    from rolecall.engines.launchers.kubernetes.credential_plugin import PluginAwareLoader

_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_LINE_BYTES: Final = 2 << 20
"""A watch sends each object as one line."""
_LOGIN_S: Final = 120.0
"""How long a credential plugin may take; it may wait for a login in a browser."""


async def load_client(context: str | None) -> tuple[ApiClient, str, str | None]:
    """Return a client with fresh credentials, its default namespace, and the name of its context."""
    paths = os.environ.get("KUBECONFIG") or "~/.kube/config"
    configuration = Configuration(host="")  # the default is localhost
    where, hint = f"kubeconfig {paths}", "Check that `kubectl get pods` works"
    try:
        if (loader := await anyio.to_thread.run_sync(_read_kubeconfig, paths, context)) is not None:
            with anyio.fail_after(_LOGIN_S):
                await loader.load_and_set(configuration)
            current = loader.current_context or {}
            namespace, context = current["context"].get("namespace") or "default", current["name"]
        elif "KUBERNETES_SERVICE_HOST" in os.environ and context is None:
            where, hint = "service account of this pod", "Set `automountServiceAccountToken: true`, or KUBECONFIG"
            await anyio.to_thread.run_sync(load_incluster_config, configuration)
            namespace = (await anyio.Path(_ACCOUNT / "namespace").read_text()).strip()
        else:
            hint = "Set KUBECONFIG to the file with which `kubectl` reaches your cluster"
            raise ConfigException("the file does not exist or is empty, so no Kubernetes cluster is configured")
        if not str(configuration.host).startswith(("https://", "http://")):
            raise ConfigException("the cluster needs a `server` that begins with https://")
        return await _create_client(configuration), str(namespace), context
    except Exception as error:  # the library does not validate the file
        raise ConfigError(where, _describe(error), hint=hint) from None


async def _create_client(configuration: Configuration) -> ApiClient:
    """Return a client with a session of our own, because the library does not take a TLS context."""
    tls = await anyio.to_thread.run_sync(_create_tls_context, configuration)
    client = ApiClient(configuration)
    await client.rest_client.pool_manager.close()
    connector = aiohttp.TCPConnector(limit=0, ssl=tls)  # unlimited: each followed log keeps a connection
    client.rest_client.pool_manager = aiohttp.ClientSession(
        connector=connector, trust_env=True, read_bufsize=_LINE_BYTES
    )
    return client


def _create_tls_context(configuration: Configuration) -> ssl.SSLContext:
    tls = ssl.create_default_context(cafile=configuration.ssl_ca_cert)
    # Like kubectl, accept an intermediate CA, and one without key identifiers, which older EKS clusters have.
    tls.verify_flags = (tls.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
    if configuration.cert_file:
        tls.load_cert_chain(configuration.cert_file, configuration.key_file)
    if not configuration.verify_ssl:  # the kubeconfig sets `insecure-skip-tls-verify`
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    return tls


def _read_kubeconfig(paths: str, context: str | None) -> PluginAwareLoader | None:
    files = [os.path.expanduser(path) for path in paths.split(os.pathsep)]
    files = [file for file in files if os.path.exists(file) and os.path.getsize(file)]
    if not files:
        return None
    merged = KubeConfigMerger(os.pathsep.join(files))
    # kubectl takes the current context of the first file. The library takes the last, which is another cluster.
    context = context or next(filter(None, (file.get("current-context") for file in merged.config_files.values())), "")
    known = [entry["name"] for file in merged.config_files.values() for entry in file.get("contexts") or ()]
    if context not in known:
        problem = f"it has no context {context!r}" if context else "it has no current context"
        raise ConfigException(f"{problem}; its contexts are: {', '.join(known) or 'none'}")
    # A renewed OIDC token has to be saved, because its predecessor is no longer valid.
    return PluginAwareLoader(
        merged.config, context, config_base_path=None, config_persister=lambda _: merged.save_changes()
    )


def _describe(error: Exception) -> str:
    """Describe an error without quoting the file, which contains keys."""
    if (mark := getattr(error, "problem_mark", None)) is not None:  # of PyYAML, which the library uses
        return f"it is not valid YAML (line {mark.line + 1})"
    if isinstance(error, AssertionError):  # the library's check for an empty entry
        return "its context needs a cluster, and the cluster needs a `server`"
    if isinstance(error, TimeoutError):
        return f"its credential plugin did not finish within {_LOGIN_S:g} s"
    if isinstance(error, ConfigException):
        return str(error).partition("/{")[0].rstrip(".")  # the library appends the whole entry to the path
    return f"it cannot be loaded ({summary_of(error)})"
