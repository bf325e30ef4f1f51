"""Request traces, OpenTelemetry spans and measurements of staleness."""

from dynamo_ray._compat.moved import keep_names

keep_names(__name__, "requests")
