"""What the code needs from its process: clocks, threads, forks, imports and memory limits."""
