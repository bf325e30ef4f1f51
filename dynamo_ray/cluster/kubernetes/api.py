"""The few requests to Kubernetes' API server that the chart's pods make, as their own account."""

import json
import os
import ssl
import time
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from dynamo_ray.errors import DynamoError

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S = 15.0
RETRIES = 10  # as in Kubernetes' own client
FIRST_PAUSE_S, MAX_PAUSE_S = 0.25, 8.0
ADVICE = {
    "Unauthorized": "; the pod's service account is gone, as after Helm has given up",
    "Forbidden": "; check the chart's roles, and the namespace's quotas and policies",
}
Object = dict[str, Any]


class ApiError(DynamoError):
    """Kubernetes has refused a request, or has not answered.

    reason       that of the server's Status object, such as "NotFound", or ""
    is_passing   whether the same request may succeed later
    wait_s       the pause that the server has asked for, or 0
    """

    def __init__(self, text: str, reason: str = "", is_passing: bool = True, wait_s: float = 0):
        super().__init__(text)
        self.reason, self.is_passing, self.wait_s = reason, is_passing, wait_s


class Api:
    """Reads and writes objects by their kind, such as "secrets", in the pod's own namespace.

    After a passing error, a request is sent up to `retries` more times. Each is safe to repeat.
    """

    def __init__(self, retries: int = RETRIES) -> None:
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
        self._server = f"https://{f'[{host}]' if ':' in host else host}:{port}"
        self._namespace = (ACCOUNT / "namespace").read_text().strip()
        self._retries = retries
        context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
        # Strict checks would refuse the authorities of some clusters, which lack optional fields.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self._opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))

    def get(self, kind: str, name: str) -> Object | None:
        """Return an object, or None if there is none."""
        return self._send("GET", f"{self._path(kind)}/{name}", None, "NotFound")

    def create(self, kind: str, content: Object) -> None:
        """Create an object. One that exists already is left unchanged."""
        self._send("POST", self._path(kind), content, "AlreadyExists")

    def patch(self, kind: str, name: str, changes: Object) -> None:
        """Set the given fields of an object, and leave its other fields unchanged."""
        self._send("PATCH", f"{self._path(kind)}/{name}", changes)

    def delete(self, kind: str, name: str, uid: str) -> None:
        """Delete the object with this `uid`, but not a successor that has its name."""
        only_this = {"preconditions": {"uid": uid}}
        self._send("DELETE", f"{self._path(kind)}/{name}", only_this, "NotFound", "Conflict")

    def _path(self, kind: str) -> str:
        if kind == "nodes":
            return "/api/v1/nodes"
        group = "/apis/apps/v1" if kind == "statefulsets" else "/api/v1"
        return f"{group}/namespaces/{self._namespace}/{kind}"

    def _send(self, method: str, path: str, body: Object | None, *harmless: str) -> Object | None:
        """Return the reply, or None if the request was refused for a `harmless` reason."""
        retries = 0
        while True:
            try:
                return self._send_once(method, path, body)
            except ApiError as error:
                if error.reason in harmless:
                    return None
                if not error.is_passing or retries == self._retries:
                    raise
                time.sleep(error.wait_s or min(MAX_PAUSE_S, FIRST_PAUSE_S * 2**retries))
                retries += 1

    def _send_once(self, method: str, path: str, body: Object | None) -> Object:
        headers = {
            # Kubernetes renews the token from time to time, so it is read for each request.
            "Authorization": f"Bearer {(ACCOUNT / 'token').read_text().strip()}",
            "Content-Type": f"application/{'merge-patch+' * (method == 'PATCH')}json",
        }
        data = None if body is None else json.dumps(body).encode()
        request = Request(self._server + path, data, headers, method=method)
        try:
            with self._opener.open(request, timeout=TIMEOUT_S) as reply:
                found: Object = json.load(reply)
                return found
        except HTTPError as refusal:
            raise _error_of(f"{method} {path}", refusal) from None
        except (OSError, HTTPException, ValueError) as error:
            raise ApiError(
                f"Kubernetes has not answered {method} {path} ({error}); check that the pod can"
                " reach the API server"
            ) from error


def _error_of(request: str, refusal: HTTPError) -> ApiError:
    reason, message = "", str(refusal)
    # A proxy, or a server that sheds load, answers without a Status object.
    with refusal, suppress(OSError, HTTPException, ValueError, LookupError, TypeError):
        status = json.load(refusal)
        message, reason = status["message"], status["reason"]
    wait = refusal.headers.get("Retry-After", "")
    return ApiError(
        f"Kubernetes has refused {request} ({reason or refusal.code}): {message}"
        + ADVICE.get(reason, ""),
        reason,
        # A quota answers "Conflict" if two objects are created at once.
        is_passing=refusal.code in (408, 429) or refusal.code >= 500 or reason == "Conflict",
        wait_s=int(wait) if wait.isdecimal() else 0,
    )
