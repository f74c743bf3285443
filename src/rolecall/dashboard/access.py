"""Who may use the dashboard: a request names a loopback host, comes from the page itself, and has the token.

The token is in the fragment of the page's address, which browsers never send, and the page passes it in the header
`Authorization`. A cookie would reach every other server on the same host, since cookies ignore ports.
"""

from __future__ import annotations

import hmac
import re

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler, Middleware

_LOOPBACK = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:\d{1,5})?")  # any port: an SSH tunnel may change it
_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cache-Control": "no-store",
}


def require_access(token: str, public: frozenset[str]) -> Middleware:
    """Return the middleware that checks each request; the `public` paths hold nothing of a run and need no token."""
    expected = f"Bearer {token}".encode()

    @web.middleware
    async def check(request: web.Request, handler: Handler) -> web.StreamResponse:
        host = request.headers.get(hdrs.HOST, "")
        if not _LOOPBACK.fullmatch(host):  # another site's name can be made to resolve to this machine
            return refusal(403, "The dashboard answers only at 127.0.0.1 or localhost.")
        if request.headers.get(hdrs.ORIGIN, f"http://{host}") != f"http://{host}":
            return refusal(403, "The dashboard answers only its own page.")
        given = request.headers.get(hdrs.AUTHORIZATION, "").encode(errors="replace")
        if request.path not in public and not hmac.compare_digest(given, expected):
            return refusal(401, "The token is missing or wrong. Open the whole address that the command printed.")
        return await handler(request)

    return check


async def add_security_headers(request: web.Request, response: web.StreamResponse) -> None:
    """Forbid inline scripts, outside requests, framing and caching."""
    response.headers.update(_HEADERS)


def refusal(status: int, message: str) -> web.Response:
    """Return an error response whose message the page shows."""
    return web.json_response({"error": message}, status=status)
