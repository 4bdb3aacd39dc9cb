"""The tables of `celery coord`."""

from coord_celery.commands.table import PAGE_ROWS, long_table, table


def test_columns_are_aligned_also_with_wide_characters():
    lines = table(("task", "due_in"), [("注文", "-"), ("shop.sync", "5 seconds")])
    assert lines == ["TASK       DUE IN", "注文       -", "shop.sync  5 seconds"]


def test_table_without_rows_has_its_heading():
    assert table(("task", "key"), []) == ["TASK  KEY"]


def test_markup_emoji_codes_and_control_characters_are_not_interpreted():
    assert table(("key",), [("[red]a[/b] :smile: \\[x] \n\t\x1b[2J",)])[1:] == [r"[red]a[/b] :smile: \[x] \n\t\x1b[2J"]


def test_cells_that_look_like_numbers_stay_as_they_are():
    assert table(("key",), [("007",), ("1e5",), ("1.50",)]) == ["KEY", "007", "1e5", "1.50"]


def test_long_cell_is_neither_truncated_nor_wrapped(monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")
    cell = "word " * 3_000 + "end"
    assert table(("detail", "id"), [(cell, "a")])[1:] == [f"{cell}  a"]


def test_long_table_has_one_heading_and_all_rows():
    numbers = [str(number) for number in range(2 * PAGE_ROWS + 1)]
    assert list(long_table(("id",), ([number] for number in numbers))) == ["ID", *numbers]
