"""How the lines of a job's status are wrapped."""

from backupsync_client.formatting import wrap_lines


def test_wrapping_keeps_commands_whole_and_indentation_as_it_is():
    text = "why:  worker 2 has crashed twice\nnext: fix it (see `backupsync logs a --local`) now\n\n  12% gc"
    assert list(wrap_lines(text, 26)) == [
        "why:  worker 2 has crashed",
        "      twice",
        "next: fix it (see",
        "      `backupsync logs a --local`)",
        "      now",
        "",
        "  12% gc",
    ]
