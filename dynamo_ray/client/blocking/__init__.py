"""The blocking client, which wraps the asynchronous one."""
