"""The files that keep old disks and backups from reviving deleted keys."""
