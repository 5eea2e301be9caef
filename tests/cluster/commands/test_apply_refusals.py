"""`falconq apply` finds what the cluster would refuse before it changes anything, and so does its dry run."""

import msgspec
import pytest
from typer.testing import CliRunner

from falconq_cluster.cli.dev.offline_validation import validate
from falconq_cluster.cli.main import app
from falconq_cluster.client import Client
from falconq_cluster.client.calls import sqs_queues
from falconq_cluster.client.calls.building import JSON, nothing
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.declarations.topic_files import read_topic_file
from falconq_cluster.client.errors import ProblemError, TopicNotFound
from tests.cluster.support.single import single_node

ADMIN = "the-admin-token-of-this-test"
EXISTING = """
queues:
  inbox: {}
  closed: {RedriveAllowPolicy: {redrivePermission: denyAll}}
  line.fifo: {}
  grouped.fifo: {DeduplicationScope: messageGroup, FifoThroughputLimit: perMessageGroupId}
topics:
  old:
    partitions: 2
    levels: [a, b, '7']
    deadLetterTopic: failed
    consumers:
      late: {start: latest}
      timed: {start: {time: '2026-01-01T00:00:00Z'}, rate: 5/s}
      keyed: {ordering: key, messagesPerKey: 5}
  busy: {consumers: {worker: {}}}
  emptied: {}
  waiting: {}
  unused: {}
"""
DAILY = "cron: '@daily', message: 1"
TO = "RedrivePolicy: {maxReceiveCount: 1, deadLetterTargetArn: "
REFUSED = {
    "topics: {new: {schedules: {s: {" + DAILY + ", priority: urgent}}}}": "priority 'urgent' is not a level",
    "topics: {old: {schedules: {s: {" + DAILY + ", priority: 3}}}}": "priority 3 is not a level",
    "topics: {new: {schedules: {s: {" + DAILY + ", partitionID: 1}}}}": "has partitions 0 to 0",
    "topics: {failed: {schedules: {s: {" + DAILY + "}}}}": "holds dead letters",
    "topics: {new: {deadLetterTopic: sink}, sink: {schedules: {s: {" + DAILY + "}}}}": "holds dead letters",
    "topics: {new: {schedules: {s: {cron: '@daily', message: " + "x" * 2000 + "}}}}": "schedule_bytes_max",
    "topics: {old: {partitions: 1}}": "partitions can't be removed",
    "topics: {old: {levels: [b, a]}}": "can't be renamed",
    "topics: {new: {scheduler: {policy: weighted, weights: {urgent: 2}}}}": "has a weight for 'urgent'",
    "topics: {new: {deadLetterTopic: new}}": "the topic itself",
    "topics: {new: {deadLetterTopic: emptied}}": "has held ordinary messages",
    "topics: {new: {deadLetterTopic: waiting}}": "has held ordinary messages",
    "topics: {new: {deadLetterTopic: inbox}}": "an SQS queue",
    "topics: {new: {deadLetterTopic: sink}, sink: {levels: [one]}}": "can't be renamed",
    "topics: {nobody.dead: {}}": "reserved for dead letters",
    "topics: {old.dead: {}}": "reserved for dead letters",
    "topics: {new: {consumers: {c: {messagesPerKey: 2}}}}": "needs an ordering",
    "topics: {old: {consumers: {late: {start: earliest}}}}": "a different 'start'",
    "topics: {busy: {consumers: {worker: {ordering: key}}}}": "has messages in flight",
    "topics: {inbox: {consumers: {sqs: {leaseMs: 1m}}}}": "belongs to an SQS queue",
    "queues: {new: {}}\ntopics: {new: {consumers: {sqs: {leaseMs: 1m}}}}": "belongs to an SQS queue",
    "queues: {new: {}}\ntopics: {other: {deadLetterTopic: new}}": "an SQS queue",
    "queues: {failed: {}}": "can't be a queue",
    "queues: {new: {" + TO + "closed}}}": "RedriveAllowPolicy",
    "queues: {shut: {RedriveAllowPolicy: {redrivePermission: denyAll}}, new: {" + TO + "shut}}}": "RedriveAllowPolicy",
    "queues: {line.fifo: {FifoThroughputLimit: perMessageGroupId}}": "must be messageGroup",
    "queues: {grouped.fifo: {DeduplicationScope: queue}}": "must be messageGroup",
}
ACCEPTED = (
    "topics: {new: {levels: [low, urgent], partitions: 2, schedules: {s: {" + DAILY + ", priority: urgent}}}}",
    "topics: {old: {partitions: 3, schedules: {s: {" + DAILY + ", priority: 7, partitionID: 2}}}}",
    "topics: {old: {levels: [a, b, '7', '9'], schedules: {s: {" + DAILY + ", priority: 9}}}}",
    "topics: {old: {scheduler: {policy: weighted, weights: {b: 2}}, deadLetterTopic: unused}}",
    "topics: {old: {consumers: {keyed: {messagesPerKey: 2}, timed: {leaseMs: 1m}, late: {start: latest, rate: 1/s}}}}",
    "topics: {old: {consumers: {since: {start: {time: '2026-01-01T00:00:00Z'}}, at: {start: {offset: 5}}}}}",
    "topics: {new: {levels: [one]}, new.dead: {retention: 1d}, busy.dead: {}, failed: {retention: 1d}}",
    "topics: {new: {deadLetterTopic: failed}, inbox: {consumers: {sqs: {maxInFlight: 5}}}}",
    "queues: {new: {" + TO + "inbox}}, busy: {}, line.fifo: {VisibilityTimeout: 1m, tags: {a: b}}}",
)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    limits = {"schedule_bytes_max": 1024, "partitions_per_topic_max": 5}
    with single_node(tmp_path_factory.mktemp("node"), token=ADMIN, admin_token=ADMIN, **limits) as running:
        yield running


@pytest.fixture
def client(node):
    with Client(node.url, token=ADMIN) as client:
        for topic in client.topics(fresh=True):
            client.delete_topic(topic.name)
        assert apply(node, EXISTING, "--yes").exit_code == 0
        client.publish("busy", 1)
        client.pull("busy", "worker")
        client.publish("emptied", 1)
        client.purge_topic("emptied")
        client.publish("waiting", 1, delay_ms=3_600_000)
        yield client


def apply(node, text, flag, token=ADMIN):
    return CliRunner().invoke(app, ["apply", "-f", "-", flag, "--url", node.url], text, {"FALCONQ_TOKEN": token})


def put_each(client, text):
    declared = validate(read_topic_file(text, "file", pytest.fail), pytest.fail)
    for each in declared.queues:
        client.ask(sqs_queues.put_queue(each.topic, each.settings, None))
    for each in declared.others:
        body = each.schedule_settings(client.topic(each.topic).settings["levels"]) if each.schedule else each.settings
        client.ask(Call("PUT", each.path, nothing, msgspec.json.encode(body), JSON))


def versions(client):
    return {topic.name: (topic.version, len(client.schedules(topic.name))) for topic in client.topics(fresh=True)}


@pytest.mark.parametrize(("text", "reason"), REFUSED.items(), ids=range(len(REFUSED)))
def test_what_the_cluster_refuses_is_found_before_any_change(node, client, text, reason):
    text, before = text.replace(": {", ": {first: {}, ", 1), versions(client)
    for flag in ("--dry-run", "--yes"):
        done = apply(node, text, flag)
        assert (done.exit_code, done.stdout, reason in done.stderr) == (2, "", True), done.stderr
    assert versions(client) == before
    # Without the checks, the routes of its parts refuse the same file half way.
    with pytest.raises(ProblemError, match=reason):
        put_each(client, text)


@pytest.mark.parametrize("text", ACCEPTED, ids=range(len(ACCEPTED)))
def test_what_the_cluster_accepts_passes_the_dry_run_which_changes_nothing(node, client, text):
    before = versions(client)
    done = apply(node, text, "--dry-run")
    assert (done.exit_code, done.stderr, bool(done.stdout), versions(client)) == (1, "", True, before)
    assert [apply(node, text, flag).exit_code for flag in ("--yes", "--dry-run")] == [0, 0]


def test_every_mistake_is_named_and_none_that_only_follows_from_another(node, client):
    text = "topics: {old: {partitions: 1}, new: {deadLetterTopic: new, consumers: {c: {}}}}"
    named = [line.split(": ")[1] for line in apply(node, text, "--dry-run").stderr.splitlines()]
    assert named == ["topic old", "topic new", "nothing was changed, because the cluster would refuse 2 changes"]


@pytest.mark.parametrize(
    ("name", "second", "role"),
    [
        ("schedule", "own.b: {schedules: {s: {" + DAILY + "}}}", "publish"),
        ("quota", "own.b: {quotas: {inFlight: 5}}", "admin"),
        ("target", "own.b: {deadLetterTopic: hidden}", "manage"),
        ("consumer", "busy: {consumers: {worker: {leaseMs: 1m}}}", "manage"),
    ],
)
def test_a_missing_role_stops_the_real_run_at_once_and_is_a_warning_in_a_dry_run(node, client, name, second, role):
    token = client.create_token(name, ["manage:own.*", "consume:own.*", "consume:busy"]).token
    text = "topics: {own.a: {}, " + second + "}"
    for flag, code in (("--dry-run", 1), ("--yes", 65)):
        done = apply(node, text, flag, token)
        assert (done.exit_code, role in done.stderr) == (code, True), done.stderr
    with pytest.raises(TopicNotFound):
        client.topic("own.a")


def test_apply_says_how_far_it_came_when_a_limit_of_the_node_stops_it(node, client):
    done = apply(node, "topics: {first: {}, second: {partitions: 6}, third: {}}", "--yes")
    assert (done.exit_code, "applied 1 of 3 changes, and stopped at topic second" in done.stderr) == (65, True)
    assert client.topic("first")


@pytest.mark.parametrize("cron", ["*/5 * * * *", "* * * * *", "@daily"])
def test_a_cron_expression_that_yaml_cannot_read_gets_the_advice_to_quote_it(node, cron):
    done = apply(node, f"topics:\n  t:\n    schedules:\n      s:\n        cron: {cron}\n", "--dry-run")
    assert (done.exit_code, "line 5" in done.stderr, "put it in quotes" in done.stderr) == (2, True, True)


@pytest.mark.parametrize(
    ("text", "advice"), [("```yaml\ntopics: {}\n```", "code fence"), ("topics:\n\tt: {}", "spaces instead of tabs")]
)
def test_other_text_that_yaml_cannot_read_gets_its_own_advice(node, text, advice):
    done = apply(node, text, "--dry-run")
    assert (done.exit_code, advice in done.stderr) == (2, True)
