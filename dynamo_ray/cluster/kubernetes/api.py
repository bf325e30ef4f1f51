"""The few requests to Kubernetes' API server that the chart's pods make, as their own account."""

import json
import os
import ssl
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from dynamo_ray.errors import DynamoError

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S = 15.0
NOT_FOUND, CONFLICT = 404, 409
Object = dict[str, Any]


class ApiError(DynamoError):
    """Kubernetes has refused a request, or has not answered."""


class Api:
    """Reads and writes objects by their kind, such as "secrets", in the pod's own namespace."""

    def __init__(self) -> None:
        host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
        self._server = f"https://{f'[{host}]' if ':' in host else host}:{port}"
        self._namespace = (ACCOUNT / "namespace").read_text().strip()
        context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
        # Strict checks would refuse the authorities of some clusters, which lack optional fields.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self._opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))

    def get(self, kind: str, name: str) -> Object | None:
        """Return an object, or None if there is none."""
        found: Object | None = self._send("GET", f"{self._path(kind)}/{name}", None, NOT_FOUND)
        return found

    def create(self, kind: str, content: Object) -> None:
        """Create an object. One that exists already is left unchanged."""
        self._send("POST", self._path(kind), content, CONFLICT)

    def patch(self, kind: str, name: str, changes: Object) -> None:
        """Set the given fields of an object, and leave its other fields unchanged."""
        self._send("PATCH", f"{self._path(kind)}/{name}", changes, None)

    def _path(self, kind: str) -> str:
        if kind == "nodes":
            return "/api/v1/nodes"
        group = "/apis/apps/v1" if kind == "statefulsets" else "/api/v1"
        return f"{group}/namespaces/{self._namespace}/{kind}"

    def _send(self, method: str, path: str, body: Object | None, harmless: int | None) -> Any:
        headers = {
            # Kubernetes renews the token from time to time, so it is read for each request.
            "Authorization": f"Bearer {(ACCOUNT / 'token').read_text().strip()}",
            "Content-Type": f"application/{'merge-patch+' * (method == 'PATCH')}json",
        }
        data = None if body is None else json.dumps(body).encode()
        request = Request(self._server + path, data, headers, method=method)
        try:
            with self._opener.open(request, timeout=TIMEOUT_S) as reply:
                return json.load(reply)
        except (OSError, HTTPException) as error:
            if isinstance(error, HTTPError) and error.code == harmless:
                return None
            raise ApiError(
                f"Kubernetes did not carry out {method} {path} ({error}); check that the pod can"
                " reach the API server, and that the chart's roles exist"
            ) from error
