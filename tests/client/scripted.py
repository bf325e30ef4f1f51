"""An AsyncClient whose session gives scripted replies."""

from collections.abc import Callable, Coroutine
from typing import Any

from dynamo_ray.core.settings import Limits, Settings
from tests.support.fake_sessions import FakeSession
from tests.support.loopback import run


class ScriptedSession(FakeSession):
    """A fake session that answers each request at once with `answer(request)`."""

    def __init__(self, answer: Callable[[Any], Any], **limits: int) -> None:
        super().__init__(Settings(limits=Limits(**limits)))
        self.asked: list[Any] = []
        self._answer = answer

    def ask(
        self, message: Any, timeout_s: float, on_answer: Callable[[Any], None], *_: Any
    ) -> None:
        self.asked.append(message)
        on_answer(self._answer(message))

    @property
    def sizes(self) -> list[int]:
        sizes = [len(message.keys) for message in self.asked]
        self.asked.clear()
        return sizes


def run_scenario(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    run(scenario(), 10)
