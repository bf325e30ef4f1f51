"""The Ray side of autoscaling (core/autoscaling/), which adds and replaces storage nodes."""
