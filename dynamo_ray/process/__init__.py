"""Access to the current process: clocks, threads, forks, imports and memory limits."""
