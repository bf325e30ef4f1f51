"""Lists the stored batches of a LangGraph thread's older checkpoints lazily, newest first."""

from collections.abc import Sequence

from dynamo_ray.langgraph.layout import Page, ThreadKeys, id_bound, parse_page
from dynamo_ray.langgraph.threads.records import ROOT, Head

FIRST_KEYS, GROWTH = 32, 8


class PageListing:
    """A cursor for listing the keys under which a LangGraph thread's old checkpoints are stored.

    Each key's value holds a group of checkpoints, called a page. The caller lists keys using the
    cursor's `prefix`, `after` and `limit`, and passes them to `add`. A `namespace` of None selects
    all checkpoint namespaces.
    """

    def __init__(self, keys: ThreadKeys, head: Head, namespace: str | None) -> None:
        root, nested = head.root_pages, head.nested_pages
        if namespace is None and not nested.total:
            namespace = ROOT
        paged = root.plus(nested) if namespace is None else root if namespace == ROOT else nested
        self.prefix = keys.pages(head.page_area, namespace)
        self.after: bytes | None = None
        # The keys of several namespaces are in no common order.
        self.limit = None if namespace is None else FIRST_KEYS
        self.is_finished = not paged.total
        # Upper bounds on the sequence numbers and the ids of the checkpoints not yet listed.
        self.last, self.highest = paged.highest_number, id_bound(paged.highest_id)
        self.has_gap = False
        self._root_prefix = keys.pages(head.page_area, ROOT)
        self._head = head
        # A nested namespace has an unknown share of the nested pages, so its gaps go unnoticed.
        self._expected = paged.total if namespace in (None, ROOT) else None

    def add(self, listed: Sequence[bytes]) -> list[Page]:
        """Advance the cursor past the keys `listed`, and return them parsed into Page summaries.

        Each key stores a group of old checkpoints. Keys left by uncommitted writes are omitted.
        """
        pages = [page for page in map(parse_page, listed) if self._is_committed(page)]
        self.is_finished = self.limit is None or len(listed) < self.limit
        if self._expected is not None:
            self._expected -= len(pages)
            left = 0 if self.is_finished else pages[-1].position - 1 if pages else self._expected
            self.has_gap = self._expected != left
        if self.is_finished:
            self.last, self.highest = 0, b""
        elif pages:
            self.last, self.highest = pages[-1].last_so_far, pages[-1].highest_so_far
        if listed and self.limit is not None:
            self.after, self.limit = listed[-1], GROWTH * self.limit
        return pages

    def _is_committed(self, page: Page) -> bool:
        is_root = page.key.startswith(self._root_prefix)
        paged = self._head.root_pages if is_root else self._head.nested_pages
        return page.position <= paged.total
