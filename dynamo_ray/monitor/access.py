"""Access control for the monitoring server, which requires a token unless it is on loopback.

On loopback, a malicious web page could read the data by DNS rebinding. To prevent that, the `Host`
header must be `localhost` or an IP address.
"""

import hmac
from hashlib import sha256
from http import HTTPStatus
from ipaddress import ip_address
from urllib.parse import quote, urlencode

from aiohttp.web import BaseRequest, Response

from dynamo_ray.monitor.http_server import text_reply

COOKIE = "dynamo_ray_"  # followed by a hash of the token, as browsers share cookies across ports
PURPOSE = b"dynamo_ray: look at the cluster"


def token_for(cluster_token: str) -> str:
    # A derived token stays the same across restarts, and grants access only to this server.
    return hmac.new(cluster_token.strip().encode(), PURPOSE, sha256).hexdigest()[:32]


def is_loopback(host: str) -> bool:
    try:
        return host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


class Access:
    """Decides which HTTP requests the monitoring server may serve."""

    def __init__(self, is_local: bool, token: str = "") -> None:
        self.token = token
        self.is_open = is_local  # True if no token is required

    def refusal(self, request: BaseRequest) -> Response | None:
        """Return the error response or sign-in redirect for a request, or None if it is allowed."""
        if self._is_token(request.query.get("token", "")):
            return self._sign_in(request)
        if self._has_token(request):
            return None
        if not self.is_open:
            text = (
                "a token is required: open the link that the server printed at startup, or send"
                " the header `Authorization: Bearer TOKEN`"
            )
            return text_reply(HTTPStatus.UNAUTHORIZED, text, WWW_Authenticate="Bearer")
        host = request.headers.get("host", "localhost")
        if not _is_localhost_or_ip(host):
            text = f"the host name {host[:80]!r} is not allowed; use localhost or an IP address"
            return text_reply(HTTPStatus.MISDIRECTED_REQUEST, text)
        return None

    def _sign_in(self, request: BaseRequest) -> Response:
        """Store the token in a cookie, and redirect so that it disappears from the address bar."""
        rest = urlencode({name: value for name, value in request.query.items() if name != "token"})
        # Strip leading slashes, because a browser would treat "//..." as another host.
        location = "/" + quote(request.path.lstrip("/")) + ("?" + rest if rest else "")
        name = COOKIE + sha256(self.token.encode()).hexdigest()[:8]
        cookie = f"{name}={self.token}; Path=/; Max-Age=2592000; HttpOnly; SameSite=Lax"
        return text_reply(HTTPStatus.SEE_OTHER, "signed in", Location=location, Set_Cookie=cookie)

    def _has_token(self, request: BaseRequest) -> bool:
        scheme, _, candidate = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() == "bearer" and self._is_token(candidate.strip()):
            return True
        cookies = request.headers.get("cookie", "").split(";")
        pairs = (one.strip().partition("=") for one in cookies)
        return any(name.startswith(COOKIE) and self._is_token(value) for name, _, value in pairs)

    def _is_token(self, candidate: str) -> bool:
        given = candidate.encode(errors="replace")  # a header need not be UTF-8
        return bool(self.token) and hmac.compare_digest(given, self.token.encode())


def _is_localhost_or_ip(host: str) -> bool:
    name = host.rpartition(":")[0] if host.rpartition(":")[2].isdigit() else host
    if name.startswith("[") and name.endswith("]"):
        name = name[1:-1]
    elif ":" in name:
        name = host
    try:
        return name.lower() == "localhost" or bool(ip_address(name))
    except ValueError:
        return False
