"""The simulator: runs the real servers in virtual time, injects faults and checks the results."""
