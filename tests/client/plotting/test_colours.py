"""Each part of a job's time and each cause of waiting has a colour of its own."""

import math
from itertools import combinations

import pytest
from matplotlib.colors import to_rgb

from backupsync.analysis.waiting.causes import CAUSES
from backupsync.analysis.waiting.time_shares import PARTS
from backupsync_client.plotting.colours import CAUSE_COLOURS, PART_COLOURS

COLOURS = [*PART_COLOURS.values(), *CAUSE_COLOURS.values()]
BACKGROUNDS = {"light": "#FFFFFF", "dark": "#181B1F"}
"""Of a panel in Grafana's two themes."""
LEAST_CONTRAST = 2
"""The palest colours of our other plots have about this contrast on white."""
LEAST_DISTANCE = 0.15
"""In the unit cube of RGB. Closer colours look alike in a legend."""


def luminance(colour: str) -> float:
    """Return the relative luminance, as WCAG defines it."""
    red, green, blue = (c / 12.92 if c <= 0.04045 else ((c + 0.055) / 1.055) ** 2.4 for c in to_rgb(colour))
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def test_every_part_and_every_cause_has_a_colour():
    assert PART_COLOURS.keys() == PARTS.keys()
    assert CAUSE_COLOURS.keys() == CAUSES.keys()


def test_no_two_colours_are_alike():
    for one, other in combinations(COLOURS, 2):
        assert math.dist(to_rgb(one), to_rgb(other)) >= LEAST_DISTANCE, (one, other)


@pytest.mark.parametrize("theme", BACKGROUNDS)
def test_every_colour_is_readable_in_both_themes(theme):
    for colour in COLOURS:
        darker, lighter = sorted((luminance(colour), luminance(BACKGROUNDS[theme])))
        assert (lighter + 0.05) / (darker + 0.05) >= LEAST_CONTRAST, colour
