"""Puts files into folders as file managers, NFS and editors do."""

from pathlib import Path

NAMES = ".DS_Store", ".nfs000000000123abcd00000001", "Thumbs.db", "Icon\r"
BESIDE_A_FILE = "._{}", "{}~", "#{}#", ".{}.swp"


def litter(root: Path) -> None:
    """Add leftovers to `root` and to every folder below it."""
    for path in [root, *root.rglob("*")]:
        if path.is_dir():
            added = [path / name for name in NAMES]
        else:
            added = [path.with_name(form.format(path.name)) for form in BESIDE_A_FILE]
        for one in added:
            one.write_bytes(b"\0\5\x16\7\xff")
