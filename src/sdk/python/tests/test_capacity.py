from tertulia._capacity import Load, share_out


def test_free_slots_are_shared_evenly_and_the_first_source_wins_a_tie() -> None:
    assert share_out(7, [Load(0), Load(0), Load(0)]) == [3, 2, 2]
    assert share_out(2, [Load(0)] * 4) == [1, 1, 0, 0]


def test_source_with_the_fewest_slots_catches_up_first() -> None:
    assert share_out(1, [Load(9), Load(1), Load(0)]) == [0, 0, 1]
    assert share_out(6, [Load(4), Load(0)]) == [1, 5]


def test_nothing_is_shared_without_slots_or_sources() -> None:
    assert share_out(0, [Load(0)]) == share_out(-3, [Load(0)]) == [0]
    assert share_out(5, []) == []


def test_slots_are_shared_in_whole_batches() -> None:
    assert share_out(10, [Load(0), Load(0)], batch_size=10) == [10, 0]
    assert share_out(25, [Load(0), Load(0)], batch_size=10) == [15, 10]


def test_incomplete_batch_is_filled_before_another_is_begun() -> None:
    assert share_out(10, [Load(0), Load(3, waiting=3)], batch_size=10) == [3, 7]


def test_running_batch_is_not_filled() -> None:
    assert share_out(7, [Load(0), Load(3)], batch_size=10) == [7, 0]
