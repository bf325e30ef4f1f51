"""What the benchmarks share: clusters to measure, workloads, timing and reports."""
