"""The definitions of the Prometheus metrics that members export."""
