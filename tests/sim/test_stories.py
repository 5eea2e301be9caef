"""Each story of tests/sim/stories ends as it must."""

import pytest

from tests.sim.stories.player import StoryPlayer, stories

STORIES = stories()


@pytest.mark.parametrize("name", STORIES)
def test_the_story_ends_as_it_must(name: str) -> None:
    StoryPlayer.of(STORIES[name]).play(STORIES[name])
