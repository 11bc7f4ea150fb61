"""How arguments and bodies are checked and converted."""

import pytest

from tertulia._values import check_options


@pytest.mark.parametrize("given", ["dealy", "delay_seconds", "countdown"])
def test_unknown_option_suggests_the_right_one(given):
    with pytest.raises(TypeError, match=f"unknown option '{given}'; did you mean 'delay'"):
        check_options([given], {"delay", "group"})


def test_unknown_option_without_a_similar_one_lists_all():
    with pytest.raises(TypeError, match="use one of delay, group"):
        check_options(["color"], {"group", "delay"})
