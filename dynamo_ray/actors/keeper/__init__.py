"""The Ray side of the keeper (core/keeper/), which restarts, moves, replaces and adds members."""
