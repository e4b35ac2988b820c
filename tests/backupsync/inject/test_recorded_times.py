"""Recorded step times in the CSV dialects that programs and spreadsheets write."""

import codecs

import pytest
from message_facts import mentions

from backupsync.inject.recorded_times import read_recorded

TIMES = {0: [0.5, 1.25], 1: [0.25, 0.75]}
PLAIN = "iteration,rank,seconds\n0,0,0.5\n0,1,0.25\n1,0,1.25\n1,1,0.75\n"
GERMAN = "iteration;rank;seconds\n0;0;0,5\n0;1;0,25\n1;0;1,25\n1;1;0,75\n"


@pytest.fixture
def read(tmp_path):
    def read(data: str | bytes, name: str = "times.csv"):
        path = tmp_path / name
        path.write_bytes(data.encode() if isinstance(data, str) else data)
        return read_recorded(path)

    return read


@pytest.mark.parametrize(
    "data",
    [
        PLAIN,
        codecs.BOM_UTF8 + PLAIN.encode(),
        PLAIN.replace("\n", "\r\n"),
        PLAIN.replace(",", "\t"),
        PLAIN.replace("\n", "\r"),
        GERMAN,
        GERMAN.replace(";", "\t"),
        GERMAN.replace(",", "."),
        PLAIN.replace("iteration,rank,seconds", "Iteration, RANK ,Seconds (s)"),
        PLAIN.replace("iteration,rank,seconds", '"iteration","rank","seconds"'),
        PLAIN.replace("iteration", "# iteration"),
        "sep=;\n" + GERMAN,
        '"sep=,"\r\n' + PLAIN,
        "Step times of Monday,,\n,,\n" + PLAIN,
        PLAIN.replace("\n0,1", "\n\n  \n,,\n0,1") + ",,\n\n",
        PLAIN.replace("\n", ",,\n"),
        PLAIN.replace("\n0,0,", "\n0.0,0.0,").replace("\n1,", "\n1.0,"),
        'iteration,rank,seconds\n0,0,"0,5"\n0,1,"0,25"\n1,0,"1,25"\n1,1,"0,75"\n',
    ],
    ids=lambda data: repr(data)[:60],
)
def test_every_dialect_gives_the_same_times(read, data):
    assert read(data) == (TIMES, [])


def test_the_file_name_may_be_upper_case(read):
    assert read(PLAIN, "TIMES.CSV") == (TIMES, [])
    assert read('{"iteration": 0, "rank": 0, "seconds": 2}\n', "T.JSONL") == ({0: [2.0]}, [])


def test_json_may_write_a_whole_number_with_a_fraction_of_zero(read):
    assert read('{"iteration": 1.0, "rank": 0.0, "seconds": 2}\n', "t.jsonl") == ({0: [None, 2.0]}, [])


def test_one_unambiguous_number_decides_the_decimal_mark_of_its_column(read):
    known = "iteration;rank;seconds\n0;0;1,125\n1;0;0,5\n2;0;1.234,5\n"
    assert read(known) == ({0: [1.125, 0.5, 1234.5]}, [])


@pytest.mark.parametrize(
    ("data", "where", "facts"),
    [
        (
            "iteration;rank;seconds\n0;0;1,125\n1;0;2,250\n",
            "column seconds",
            ["1,125", "line 2", "1.125 or 1125"],
        ),
        ("iteration;rank;seconds\n0;0;1.125\n", "column seconds", ["1.125", "line 2", "1.125 or 1125"]),
        (
            "iteration;rank;seconds\n0;0;0,5\n1;0;0.5\n",
            "column seconds",
            ["0,5", "line 2", "0.5", "line 3", "decimal marks"],
        ),
        ("iteration,rank,seconds\n0,0,1,5\n", "line 2", ["decimal comma", "quoted"]),
        ("iteration,rank,time (ms)\n0,0,1\n", "line 1", ["lacks seconds"]),
        ("iteration,rank,seconds,seconds\n0,0,1,2\n", "line 1", ["lacks seconds"]),
        ("0,0,1\n", "line 1", ["iteration, rank, seconds", "once"]),
        ("iteration,rank,seconds\n1.000,0,1\n", "line 2", ["must be a whole number"]),
        (
            b"iteration,rank,seconds\n0,0,1 \xb5s\n",
            "recorded.path",
            ["UTF-8", "position 29", "save it"],
        ),
        (f"```csv\n{PLAIN}```\n", "recorded.path", ["Markdown", "remove the lines"]),
        ('[\n {"iteration": 0, "rank": 0, "seconds": 2}\n]', "recorded.path", ["JSON array", "on each line"]),
        (PLAIN.encode("utf-16"), "recorded.path", ["UTF-8", "save it"]),
    ],
    ids=lambda value: repr(value)[:40],
)
def test_an_ambiguous_number_is_refused_with_both_readings(read, data, where, facts):
    _, ((field, _, why),) = read(data)
    assert field == where
    assert mentions(why, *facts)


def test_an_unrelated_table_is_not_read_to_its_end(read, monkeypatch):
    monkeypatch.setattr("backupsync.inject.recorded_times.MAX_BYTES", 1 << 20)
    assert "is larger than 1 MiB" in read(PLAIN + "x" * (1 << 20))[1][0][2]
