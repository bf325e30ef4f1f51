"""Recognises the files that file managers, file systems and editors leave in any folder."""

import re

OF_SYSTEMS = re.compile(
    r"\.DS_Store|\._.+|\.localized|Icon\r"  # macOS
    r"|Thumbs\.db|[Dd]esktop\.ini|.+:Zone\.Identifier|\.directory"  # Windows and KDE
    r"|\.(nfs|fuse_hidden|smbdelete)[0-9A-Fa-f.]+"  # deleted, but still open
)
OF_EDITORS = re.compile(r".+~|#.+#|\.#.+|\..+\.sw[a-px]|\.~lock\..+#|~\$.+")


def is_leftover(name: str) -> bool:
    return bool(OF_SYSTEMS.fullmatch(name) or OF_EDITORS.fullmatch(name))
