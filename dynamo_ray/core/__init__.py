"""The core logic: data types, and state machines that take events and return effects as data.

Nothing in this package awaits, reads the time, generates random numbers or does I/O. The same code
can therefore run in Ray actors, in a single process, and in the simulator.
"""
