"""The image of the containers: built, or pulled with the credentials that `docker login` has stored."""

from __future__ import annotations

import gzip
import hashlib
import io
import logging
import os
import re
import subprocess
from base64 import b64decode
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

import anyio.to_thread
import msgspec

from rolecall import __version__
from rolecall.app.spec import Containers
from rolecall.core.errors import ConfigError
from rolecall.engines.launchers.docker.build_context import pack_context, read_context
from rolecall.engines.launchers.docker.client import DOCKER_ERRORS, REASON_CHARACTERS, DockerError, reason_of

if TYPE_CHECKING:
    import aiodocker

_DOCKER_HUB: Final = "docker.io"
_HUB_LOGIN: Final = "https://index.docker.io/v1/"
"""The name under which `docker login` keeps what it is told for Docker Hub."""
_TOKEN: Final = "<token>"
"""The name of the user for whom a credential helper has a token in place of a password."""
_HELPER_S: Final = 60.0
"""How long a credential helper may take: it may ask for the password of a keyring."""
_REFUSALS: Final = re.compile("denied|unauthorized|authentication required|no basic auth|forbidden", re.IGNORECASE)
"""The words of engines when a registry wants other credentials."""

logger = logging.getLogger(__name__)


async def image_of(docker: aiodocker.Docker, spec: Containers) -> str:
    """Return the image of the containers; pull or build it if the engine does not have it.

    Raises:
        ConfigError: the image does not exist, its registry denies access, or the build fails.
    """
    if spec.image is None:
        return await build_image(docker, spec, await anyio.to_thread.run_sync(read_context, spec))
    await _provide(docker, spec.image, "Check the name, or omit `containers.image` to have an image built")
    return spec.image


async def _provide(docker: aiodocker.Docker, image: str, hint: str) -> None:
    """Pull an image that the engine does not have."""
    if await _is_there(docker, image):
        return
    login = await anyio.to_thread.run_sync(login_for, image)
    try:
        await docker.images.pull(login.image, auth=login.credentials)
    except DOCKER_ERRORS as error:
        reason = reason_of(error)
        problem = f"not found on the Docker Engine, and the pull failed ({reason})"
        if _REFUSALS.search(reason):
            problem = f"{login.registry} denied access to {login.user} ({reason})"
            where = "" if login.registry == _DOCKER_HUB else f" {login.registry}"
            hint = f"Run `docker login{where}` as a user with access"
        raise ConfigError(f"image {image}", problem, hint=hint) from None


async def _is_there(docker: aiodocker.Docker, image: str) -> bool:
    try:
        await docker.images.inspect(image)
    except DockerError as error:
        if error.status != 404:
            raise ConfigError(f"image {image}", reason_of(error)) from None
        return False
    return True


async def build_image(
    docker: aiodocker.Docker,
    spec: Containers,
    files: Mapping[str, bytes],
    tag: str | None = None,
    on_output: Callable[[str], object] = lambda text: None,
) -> str:
    """Build an image from a context and return its name. Without a `tag`, it is named by a hash and built only once."""
    context = await anyio.to_thread.run_sync(pack_context, files)
    await _provide(docker, spec.base, "Set `containers.base` to an image that the engine has")
    if tag is None:
        base: str = (await docker.images.inspect(spec.base))["Id"]  # its name may stand for another image tomorrow
        tag = f"rolecall:{hashlib.blake2b(context + base.encode(), digest_size=8).hexdigest()}"
        if await _is_there(docker, tag):
            return tag
    lines: list[str] = []
    build = docker.images.build(
        fileobj=io.BytesIO(gzip.compress(context, mtime=0)),
        encoding="gzip",
        tag=tag,
        buildargs=await anyio.to_thread.run_sync(_proxies),
        labels={"rolecall": __version__},
        stream=True,
        forcerm=True,
    )
    try:
        async for step in build:
            on_output(text := str(step.get("stream") or ""))
            lines += text.splitlines()
    except DOCKER_ERRORS as error:
        last = " | ".join([*(line for line in lines if line.strip()), reason_of(error)])[-REASON_CHARACTERS:]
        hint = "Offline, set `containers.wheels` to a directory of wheels, or `containers.image` to a complete image"
        raise ConfigError(f"image {tag}", f"the build from {spec.base} failed: {last}", hint=hint) from None
    return tag


def _proxies() -> dict[str, str]:
    """Return the proxies that `docker build` would pass on."""
    try:
        proxies = _settings().proxies.get("default", {})
    except (OSError, msgspec.MsgspecError) as error:
        logger.warning("building the image without proxies because Docker's config.json is unreadable: %s", error)
        return {}
    return {name.replace("Proxy", "_proxy"): address for name, address in proxies.items()}


# --------------------------------------------------------------------------------------------------------- credentials


class _Entry(msgspec.Struct):
    auth: str = ""
    identitytoken: str = ""
    username: str = ""
    password: str = ""


class _Settings(msgspec.Struct, rename="camel"):
    """The parts of `config.json`, the settings of the command `docker`, that name credentials and proxies."""

    auths: dict[str, _Entry] = {}
    creds_store: str = ""
    cred_helpers: dict[str, str] = {}
    proxies: dict[str, dict[str, str]] = {}


class _Kept(msgspec.Struct, rename="pascal"):
    """The answer of a credential helper."""

    username: str
    secret: str


class Login(msgspec.Struct, frozen=True):
    """The credentials of `docker login` for the registry of an image, whose full name is `image`."""

    registry: str
    image: str
    user: str
    """The name of the user who pulls it, for messages."""
    credentials: dict[str, str] | None = None


def login_for(image: str) -> Login:
    """Return the stored credentials for an image; like `docker pull`, fall back to anonymous access."""
    registry, slash, _ = image.partition("/")
    if not slash or not (set(".:") & set(registry) or registry == "localhost"):
        registry, image = _DOCKER_HUB, f"{_DOCKER_HUB}/{image if slash else f'library/{image}'}"
    server = _HUB_LOGIN if registry == _DOCKER_HUB else registry
    try:
        found = _credentials(server)
    except (OSError, ValueError, msgspec.MsgspecError, subprocess.SubprocessError) as error:
        return Login(registry, image, f"an anonymous user (the stored credentials are unreadable: {error})")
    if found is None:
        return Login(registry, image, "an anonymous user")
    user, secret = found
    is_token = user in ("", _TOKEN)
    credentials = {
        "username": "" if is_token else user,
        "password": "" if is_token else secret,
        "identitytoken": secret if is_token else "",  # with this key, aiodocker sends all as it stands
        "serveraddress": server,
    }
    return Login(registry, image, "the stored token" if is_token else repr(user), credentials)


def _settings() -> _Settings:
    directory = Path(os.environ.get("DOCKER_CONFIG") or os.path.expanduser("~/.docker"))
    try:
        return msgspec.json.decode((directory / "config.json").read_bytes(), type=_Settings)
    except FileNotFoundError:
        return _Settings()


def _credentials(server: str) -> tuple[str, str] | None:
    """Return a user and a password, or no user and a token."""
    settings = _settings()
    if helper := settings.cred_helpers.get(server, settings.creds_store):
        return _ask(f"docker-credential-{helper}", server)
    entry = next((entry for name, entry in settings.auths.items() if _host(name) == _host(server)), _Entry())
    if entry.identitytoken:
        return "", entry.identitytoken
    if entry.username and not entry.auth:
        return entry.username, entry.password
    user, colon, password = b64decode(entry.auth).decode().partition(":")
    return (user, password) if colon else None


def _host(server: str) -> str:
    """Return the host of a registry, which older entries have with a scheme and a path."""
    return server.partition("://")[2].partition("/")[0] or server.partition("/")[0]


def _ask(helper: str, server: str) -> tuple[str, str] | None:
    """Return what a credential helper has for a registry."""
    done = subprocess.run([helper, "get"], input=server.encode(), capture_output=True, check=False, timeout=_HELPER_S)
    if done.returncode != 0 and b"credentials not found" in done.stdout:
        return None
    if done.returncode != 0:
        raise ValueError(f"{helper} failed: {(done.stdout or done.stderr).decode(errors='replace').strip()!r}")
    kept = msgspec.json.decode(done.stdout, type=_Kept)
    return (kept.username, kept.secret) if kept.secret else None
