"""The Ray side of rolling upgrades, and of other changes that restart the members in turn."""
