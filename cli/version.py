"""The `version` command, which also says whether the C library is in use."""

import dynamo_ray

from . import render
from .options import JSON


def version(as_json: bool = JSON) -> None:
    """Show the versions of dynamo-ray, Ray, Arrow and Python."""
    import platform
    from importlib import metadata

    from dynamo_ray.native import advice, has_poller, why_unused
    from dynamo_ray.native.openssl import has_native_cipher

    found = {"dynamo-ray": dynamo_ray.__version__}
    for name in ("ray", "pyarrow"):
        try:
            found[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            found[name] = "not installed"
    found["python"] = platform.python_version()
    why = why_unused()
    if has_poller():
        found["loop"] = "native"
    else:
        found["loop"] = f"uvloop: the native loop needs {'the C extension' if why else 'Linux'}"
    if has_native_cipher():
        found["tls"] = "native"
    else:
        needs = (
            "the C extension" if why else "a tested Python that loads OpenSSL as a shared library"
        )
        found["tls"] = f"Python: native TLS needs {needs}"
    found["lane"] = "Python" if why else "native"
    if as_json:
        render.show_json(found | ({"no_native_lane": why} if why else {}))
    else:
        [why] = advice() or [why]
        for name, text in (found | ({"lane": f"Python: {why}"} if why else {})).items():
            render.show(f"{name:<11} {text}")
