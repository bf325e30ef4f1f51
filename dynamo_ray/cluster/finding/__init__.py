"""Finding a cluster when this machine's files about it are lost or out of date."""
