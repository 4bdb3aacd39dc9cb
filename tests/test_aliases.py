"""A released name works like the private member that it stands for."""

from unittest import mock

from coord_core.aliases import released_names


@released_names("size describe", length="_size")
class Base:
    _size = 1

    def _describe(self):
        return "base"


class Derived(Base):
    _size = 2

    def _describe(self):
        return "derived"


def test_alias_reads_the_member_of_the_subclass():
    assert (Derived().describe(), Derived().size, Derived.size, Derived.length, Base.size) == ("derived", 2, 2, 2, 1)


def test_setting_an_alias_sets_the_private_member():
    thing = Base()
    thing.size = 5
    assert (thing._size, Base._size) == (5, 1)


def test_mock_of_an_alias_replaces_the_private_member_until_it_ends():
    thing = Base()
    with mock.patch.object(thing, "describe", return_value="mock"):
        assert thing._describe() == "mock"
    assert thing._describe() == "base"
