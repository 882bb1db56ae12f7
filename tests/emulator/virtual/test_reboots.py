"""Journals of a job that was continued after a reboot are merged in the order of their events."""

from faultinject.journals.reboots import join_boots


def test_entries_of_a_later_boot_are_ordered_after_all_earlier_ones():
    heads = [["register", 5000.0, 0, 1], ["register", 30.0, 0, 2]]
    first = [["start", 5001.0, 0, 1], ["applied", 5009.0, 0, 1]]
    second = [["start", 31.0, 0, 2], ["fault", 33.0, {"kind": "drain"}]]
    launcher = [["exit", 5010.0, 0, 1], ["exit", 34.0, 0, 2]]
    join_boots(heads, [second, first], launcher)
    in_order = [heads[0], *first, launcher[0], heads[1], *second, launcher[1]]
    assert [entry[1] for entry in in_order] == [1.0, 2.0, 10.0, 11.0, 12.0, 13.0, 15.0, 16.0]


def test_times_within_one_boot_are_unchanged():
    heads, journal = [["register", 5000.0, 0, 1]], [["start", 5001.0, 0, 1]]
    join_boots(heads, [journal])
    assert (heads[0][1], journal[0][1]) == (5000.0, 5001.0)


def test_the_first_recorded_fault_may_belong_to_a_later_boot():
    heads, noted = [["register", 5000.0, 0, 1], ["register", 30.0, 0, 2]], [["fault", 35.0, {}]]
    join_boots(heads, [], noted)
    assert noted[0][1] == heads[1][1] + 5
