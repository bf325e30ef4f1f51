"""The pure core: values, and state machines that take events and return effects as data.

Nothing in this package awaits, reads the time, generates random numbers or does I/O. So the same
code runs inside actors, over loopback in one process, and in the simulator.
"""
