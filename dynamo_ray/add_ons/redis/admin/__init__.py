"""Opening, closing and inspecting a cluster's Redis port."""
