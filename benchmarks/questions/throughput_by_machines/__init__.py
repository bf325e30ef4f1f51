"""A model of clusters of many machines: the real servers and clients on virtual cores."""
