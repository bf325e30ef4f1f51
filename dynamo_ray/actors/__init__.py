"""Storage nodes and coordinators as Ray actors. This is the only package that imports ray."""
