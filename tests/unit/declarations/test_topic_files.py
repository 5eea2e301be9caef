"""Topic files mean what was typed: a schedule's message by YAML 1.2, and several files as one."""

import json

import msgspec
import pytest

from falconq_cluster.cli.dev.offline_validation import validate
from falconq_cluster.client.declarations.topic_files import read_topic_file


def read(*texts):
    warnings = []
    documents = [
        each for n, text in enumerate(texts, 1) for each in read_topic_file(text, f"{n}.yaml", warnings.append)
    ]
    return validate(documents, warnings.append), warnings


def message(typed):
    found, warnings = read(f"topics:\n  t:\n    schedules:\n      s:\n        everyMs: 1h\n        message: {typed}\n")
    return msgspec.json.encode(found.others[1].settings["message"]).decode(), warnings


@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        ("{delete: False, a: [True, TRUE, false, tRue]}", '{"delete":false,"a":[true,true,false,"tRue"]}'),
        ("[null, Null, NULL, ~, '']", '[null,null,null,null,""]'),
        (r'{"\ud83d\ude00": "Zo\u00eb \ud83d\ude00"}', '{"😀":"Zoë 😀"}'),
        ("[19.90, -0, 1e3, .5, -.5, 5., +1.5, 1.E+3]", "[19.90,-0,1e3,0.5,-0.5,5.0,1.5,1.0E+3]"),
        (
            "[01234, -012, 12:30, 2026-01-31, 1.2.3, ., e3, =]",
            '["01234","-012","12:30","2026-01-31","1.2.3",".","e3","="]',
        ),
        ("['False', \"0x1F\", 'NO', !!str 17, !!str null, !!int '17']", '["False","0x1F","NO","17","null",17]'),
        ("{on: 1, 010: 2, True: 3, '<<': 4, <<: {b: False}}", '{"b":false,"on":1,"010":2,"True":3,"<<":4}'),
        ("|\n          False", '"False\\n"'),
    ],
)
def test_a_message_has_the_types_of_yaml_1_2(typed, sent):
    assert message(typed) == (sent, [])


@pytest.mark.parametrize(
    ("typed", "sent"),
    [
        ("NO", '"NO"'),
        ("None", '"None"'),
        ("NaN", '"NaN"'),
        *((typed, f'"{typed}"') for typed in ("+4930123", "0x1F", "0o17", ".inf", "-.Inf", ".NaN")),
        ("off", '"off"'),
        ("1_000", '"1_000"'),
        *((typed, f'"{typed}"') for typed in ("0b101", "-0x1F", "0xFF_FF", "+1_000", "0.000_1", "1_000.5e+3")),
        ("{days:30}", '{"days:30":null}'),
    ],
)
def test_what_may_have_been_meant_otherwise_is_sent_with_a_warning(typed, sent):
    found, [warning] = message(typed)
    assert (found, warning.startswith("1.yaml: line 6: ")) == (sent, True)


@pytest.mark.parametrize("typed", ["!!int 0x1F", "!!float .inf", "!!int 012", "!!binary aGk=", r'"\ud83d"'])
def test_a_doubtful_value_is_refused_with_its_line(typed):
    with pytest.raises(ValueError, match=r"1\.yaml: line 6"):
        message(f"[{typed}]")


def test_files_and_documents_are_merged_by_setting_and_a_replaced_value_is_named():
    found, warnings = read(
        "topics: {t: {partitions: 2, leaseMs: 1m, consumers: {c: {rate: 5/s}}}}\n"
        "---\nqueues: {q: {RedrivePolicy: {deadLetterTargetArn: d, maxReceiveCount: 1}}}",
        "topics: {t: {partitions: 3, leaseMs: 60s, consumers: {c: {leaseMs: 1s}}}}\nqueues: {d: }",
    )
    settings = {each.name: each.settings for each in (*found.queues, *found.others)}
    assert list(settings) == ["queue d", "queue q", "topic t", "consumer t/c"]
    assert settings["topic t"] == {"partitions": 3, "leaseMs": 60_000}
    assert settings["consumer t/c"].keys() == {"rate", "leaseMs"}
    assert warnings == [
        "the value of partitions for topic t in 2.yaml replaces another one in 1.yaml (the document at line 1)"
    ]


def test_a_later_schedule_replaces_an_earlier_one_whole():
    text = "topics: {t: {schedules: {s: {message: 1, %s}}}}"
    found, warnings = read(text % "cron: '@daily'", text % "everyMs: 1h")
    assert found.others[1].settings.keys() == {"message", "everyMs"}
    assert warnings == ["the schedule t/s in 2.yaml replaces another one in 1.yaml"]


def test_settings_that_contradict_each_other_are_refused_across_files():
    with pytest.raises(ValueError, match="keep one of them"):
        read("queues: {q: {MessageRetentionPeriod: 1d}}", "topics: {q: {retention: 2d}}")


def test_a_name_that_a_policy_in_json_has_twice_is_warned_of():
    policy = '{"deadLetterTargetArn": "d", "maxReceiveCount": 1, "maxReceiveCount": 2}'
    _, [warning] = read(f"queues: {{q: {{RedrivePolicy: '{policy}'}}}}")
    assert "'maxReceiveCount' 2 times" in warning


def test_json_means_what_it_says_with_tabs_and_any_characters():
    sent = ["a\x85b", "a \u2028 b", "\x7f\ufeff", "a\tb", "{\xa0"]
    document = {"topics": {"t": {"schedules": {"s": {"everyMs": "1h", "message": sent}}}}}
    found, warnings = read(json.dumps(document, indent="\t", ensure_ascii=False))
    assert (msgspec.json.decode(found.others[1].settings["message"]), warnings) == (sent, [])


@pytest.mark.parametrize(
    ("typed", "advice"), [("[&a 1,\n          &a 2]", "line 7: .* defined on line 6"), ("{u: http://x/?a=1}", "quotes")]
)
def test_yaml_that_the_parser_refuses_gets_a_remedy(typed, advice):
    with pytest.raises(ValueError, match=advice):
        message(typed)
