"""Expands the message deltas of a LangGraph `TranscriptChannel` into full message lists.

Until the channel has been loaded from a checkpoint once, it passes only the newly added messages to
be saved. When loading, it expects the full list, so each checkpoint must store the full list.
"""

from typing import Any

from langgraph.checkpoint.base import Checkpoint

from dynamo_ray.errors import BadRequestError


class Transcripts:
    """The messages that one run has checkpointed so far in each LangGraph `TranscriptChannel`."""

    def __init__(self) -> None:
        self._messages: dict[str, list[Any]] = {}

    def resolve(self, checkpoint: Checkpoint) -> Checkpoint:
        """Return the checkpoint with full message lists in place of LangGraph's message deltas."""
        values = {
            # The class is private, so importing it could break with any release.
            name: self._extended(value) if type(value).__name__ == "_TranscriptWrite" else value
            for name, value in checkpoint["channel_values"].items()
        }
        return {**checkpoint, "channel_values": values}

    def _extended(self, write: Any) -> list[Any]:
        earlier = self._messages.pop(write.parent_transcript_id, None)
        earlier = self._messages.get(write.transcript_id, earlier or [])
        if len(earlier) < write.base:
            raise BadRequestError(
                "the checkpoint continues a transcript that this run has not written;"
                " put the list of all its messages instead"
            )
        messages = [*earlier[: write.base], *(entry.value for entry in write.entries)]
        self._messages[write.transcript_id] = messages
        return messages
