"""The parts of a node and of the readiness check that deal with their pod or machine."""
