"""The requests and replies that clients and members exchange, and their wire encoding."""
