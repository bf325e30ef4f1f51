"""The commands that change storage nodes, coordinators and the ring."""
