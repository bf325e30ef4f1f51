"""The warnings about the disk and the zone that a node is to get."""

from dynamo_ray.core.membership.machines import RAY_ZONE, ZONE

NETWORK_FILE_SYSTEMS = frozenset(
    "9p afs beegfs ceph cifs fuse gfs2 glusterfs gpfs lustre nfs nfs4 ocfs2 panfs pvfs2 smb3 smbfs"
    " vboxsf virtiofs wekafs".split()
)
SPILLING = (
    "Ray spills objects to the disk with the data, so tasks can fill it and stop all writes; give"
    " `ray start` an --object-spilling-directory on another disk, or move the data"
)
UNKNOWN_ZONE = (
    "the zone is unknown, so all copies of a key may be in one zone; start Ray on each worker with"
    f" the label {ZONE} or {RAY_ZONE} before it gets a node"
)


def disk_warnings(file_system: str, takes_spills: bool) -> list[str]:
    """Return the warnings for a data directory. `file_system` is a type such as "fuse.sshfs"."""
    found = [SPILLING] if takes_spills else []
    family = file_system.partition(".")[0]
    if family in NETWORK_FILE_SYSTEMS and file_system != "fuse.fuse-overlayfs":
        verb = "may be" if family == "fuse" else "is"
        found.append(
            f"the data {verb} on a network file system ({file_system}), where writes are slow and"
            " all copies can fail together; give --data-dir (data_dir=...) a folder on a local disk"
        )
    return found
