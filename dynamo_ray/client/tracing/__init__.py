"""Request traces, OpenTelemetry spans and measurements of staleness."""
