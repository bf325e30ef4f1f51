"""The benchmarks, each named for the question that it answers. catalog.py lists them."""
