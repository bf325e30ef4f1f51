"""The Ray side of a change of the cluster's secret."""
