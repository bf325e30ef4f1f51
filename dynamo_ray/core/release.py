"""The release number of dynamo_ray, which is defined only here."""

from __future__ import annotations

VERSION = "0.12.0.dev0"
