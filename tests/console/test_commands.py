"""A command that a page shows for copying has exactly the resource name of that page."""

import html
import re
import subprocess
from urllib.parse import urlencode

from hypothesis import given, settings
from hypothesis import strategies as st

import coord_core
from coord_core.text import command_line, escaped
from tests.support.servers import Nodes

ODD_CHARACTERS = "a  'b' $c#\\n\n\r\t\x1b7\u202eü"


def shell_words(command: str) -> list[str]:
    """Return the words that a shell makes of a command."""
    printed = subprocess.run(["bash", "-c", f"printf '%s\\0' {command}"], capture_output=True, check=True).stdout
    return printed.decode().split("\0")[:-1]


@settings(max_examples=30)
@given(st.lists(st.text(st.sampled_from(ODD_CHARACTERS + "-") | st.characters(codec="utf-8", min_codepoint=1)), max_size=3))
def test_command_line_quotes_any_arguments_for_the_shell(arguments: list[str]):
    command = command_line("coord locks", *arguments)
    end_of_options = ["--"] if any(argument.startswith("-") for argument in arguments) else []
    assert shell_words(command) == ["coord", "locks", *end_of_options, *arguments]
    assert escaped(command) == command


async def test_pages_quote_unusual_names_in_commands(nodes: Nodes, open_console):
    await nodes.cluster("n1")
    browser, name, key = open_console(), f"/{ODD_CHARACTERS}", "-100"

    async def command_at(path: str, **query: str) -> list[str]:
        page = await browser.get(f"{path}?{urlencode(query)}")
        return shell_words(html.unescape(re.search(r'class="command"><code>(.*?)</code>', page.html, re.DOTALL)[1]))

    async with coord_core.connect_async(nodes.url()) as client, client.lock(name):
        await client.parking("/lot").park(key, "one", b"", lock=name)
        await client.topic("/orders").publish(b"")
        await client.topic("/orders").seek(key, "earliest")
        assert await command_at("/locks/show", name=name) == ["coord", "locks", "show", name, "-n", "/", "--exact-names"]
        assert (await command_at("/work/drop", name="/lot", key=key, id="one"))[2:] == ["drop", "-n", "/", "--", "/lot", key, "one"]
        assert (await command_at("/topics/seek", name="/orders", group=key))[2:8] == ["seek", "-n", "/", "--", "/orders", key]
