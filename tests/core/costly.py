"""Hypothesis settings for properties whose examples are slow, such as those with a large ring."""

from hypothesis import settings

# A quarter of the profile's examples: few in `make test`, many in `make soak`.
costly = settings(max_examples=settings().max_examples // 4, deadline=None)
