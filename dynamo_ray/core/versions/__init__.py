"""The state of one key (its versions and its clock), and how states are written and merged."""
