"""Settings come from flags, environment and file, in this order, and what can't work is refused with a sentence."""

import os
import textwrap
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from falconq_cluster.common.addresses import Address
from falconq_cluster.common.errors import ConfigurationError
from falconq_cluster.common.units import parse_duration_ms, parse_size
from falconq_cluster.server.assembly import capacity_from
from falconq_cluster.server.config.jwt import ClaimRule, read_rules
from falconq_cluster.server.config.peers import parse_peers
from falconq_cluster.server.config.settings import Settings, load_settings
from falconq_cluster.server.machine.commands.capacity import Capacity, limits_within
from falconq_cluster.server.machine.limits import MachineLimits

ISSUER = {"jwt_issuer": "i", "jwt_keys": "https://i/keys", "jwt_roles": "sub=a -> admin"}
INPUTS = Path(__file__).parents[3] / "inputs"
THREE = "n1=127.0.0.1:7001,n2=127.0.0.1:7002,n3=127.0.0.1:7003"


@pytest.fixture(autouse=True)
def no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("FALCONQ_"):
            monkeypatch.delenv(name)


@pytest.mark.parametrize("name", ["admin_address", "sqs_address"])
def test_a_single_node_may_use_the_raft_port_on_which_it_does_not_listen(name) -> None:
    assert str(getattr(load_settings({name: "127.0.0.1:7000"}), name)) == "127.0.0.1:7000"


def test_a_node_without_settings_is_alone_and_reachable_from_its_machine_only() -> None:
    settings = load_settings()
    assert str(settings.http_address) == "127.0.0.1:8080"
    assert settings.data_dir == Path("falconq-data")
    assert not settings.is_cluster
    assert settings.raft_bind.is_loopback


def test_a_flag_wins_over_the_environment_and_that_over_the_file(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "falconq.toml"
    file.write_text('node_id = "file"\nbody_bytes_max = 2048\nheartbeat_ms = 20\n')
    monkeypatch.setenv("FALCONQ_CONFIG", str(file))
    monkeypatch.setenv("FALCONQ_NODE_ID", "environment")
    monkeypatch.setenv("FALCONQ_HEARTBEAT_MS", "30")
    settings = load_settings({"node_id": "flag", "heartbeat_ms": None})
    assert (settings.node_id, settings.heartbeat_ms, settings.body_bytes_max) == ("flag", 30, 2048)


def test_peers_may_be_a_table_of_the_file(tmp_path: Path) -> None:
    file = tmp_path / "falconq.toml"
    file.write_text('[peers]\nn1 = "127.0.0.1:7001"\nn2 = "[::1]:7002"\n')
    settings = load_settings({"config": file})
    assert settings.peers == {"n1": Address("127.0.0.1", 7001), "n2": Address("::1", 7002)}
    assert settings.raft_bind == Address("127.0.0.1", 7001)


def test_the_issuer_of_the_security_guide_is_read_as_written(tmp_path: Path) -> None:
    text = (Path(__file__).parents[4] / "docs/operate/security.md").read_text()
    start = text.index("    jwt_issuer = ")
    file = tmp_path / "falconq.toml"
    file.write_text(textwrap.dedent(text[start : text.index("    ]\n", start) + 6]))
    found = load_settings({"config": file}).web_tokens
    assert found is not None
    assert found.rules[0] == ClaimRule(
        "sub", "system:serviceaccount:shop:billing", ("consume:orders", "publish:invoices.*")
    )
    assert len(found.rules) == 3
    one_line = "sub=a -> admin; kubernetes.io/namespace=b -> publish:b.* consume;"
    assert [rule.claim for rule in read_rules(one_line)] == ["sub", "kubernetes.io/namespace"]


def test_names_and_origins_are_a_list_of_the_file_or_a_text_with_commas(tmp_path: Path) -> None:
    file = tmp_path / "falconq.toml"
    file.write_text(
        'http_hosts = ["falconq.example", "*.falconq.svc"]\ncors_origins = "https://A.example, http://b:80"\n'
    )
    settings = load_settings({"config": file})
    assert settings.http_hosts == ("falconq.example", "*.falconq.svc")
    assert settings.cors_origins == ("https://a.example", "http://b:80")
    assert load_settings({"http_hosts": "", "cors_origins": "*"}).cors_origins == ("*",)
    assert (load_settings().http_hosts, load_settings().cors_origins) == ((), ())


def test_variables_of_others_with_our_prefix_are_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    # A Kubernetes service named falconq gives its pods such variables.
    monkeypatch.setenv("FALCONQ_SERVICE_HOST", "10.0.0.1")
    monkeypatch.setenv("FALCONQ_PORT", "tcp://10.0.0.1:8080")
    assert load_settings().node_id == "n1"


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ({"http_address": "8080"}, "http_address = '8080' (from --http-address)"),
        ({"http_address": "host:99999"}, "is not HOST:PORT"),
        ({"http_address": "::1:8080"}, "write an IPv6 address as [::1]:8080"),
        ({"http_address": "0.0.0.0:8080"}, "pass --insecure if the network is trusted"),
        ({"http_address": "broker.example:8080"}, "pass --insecure if the network is trusted"),
        ({"peers": "n1=10.0.0.1:1,n2=10.0.0.2:1"}, "raft_address is 10.0.0.1:1, which other machines can reach"),
        ({"peers": "n1=10.0.0.1:1,n2=10.0.0.2:1", "insecure": True}, "set FALCONQ_CLUSTER_SECRET"),
        ({"peers": "127.0.0.1:7001"}, "is not NAME=HOST:PORT"),
        ({"peers": "n1=127.0.0.1:1,n1=127.0.0.1:2"}, "'n1' is listed twice"),
        ({"peers": "n1=127.0.0.1:1,n2=127.0.0.1:1"}, "'n1' and 'n2' have the same address, 127.0.0.1:1"),
        ({"peers": THREE, "http_address": "127.0.0.1:7001"}, "http_address and raft_address are both 127.0.0.1:7001"),
        (
            {"admin_address": "127.0.0.1:8080"},
            "admin_address is 127.0.0.1:8080, which is also the HTTP or Raft address",
        ),
        ({"admin_address": "0.0.0.0:8081"}, "admin_address is 0.0.0.0:8081, which other machines can reach"),
        ({"peers": "n1=127.0.0.1:0"}, "port 0, which others can't connect to"),
        ({"peers": ",".join(f"n{n}=127.0.0.1:{n}" for n in range(1, 9))}, "at most 7 are supported"),
        ({"peers": THREE, "node_id": "n4"}, "node_id is 'n4', but peers has only n1, n2, n3"),
        ({"node_id": "../n1"}, "'../n1' is not a name"),
        ({"node_id": ""}, "'' is not a name"),
        ({"traces_url": "collector:4318"}, "write a URL that begins with http:// or https://"),
        (
            {"heartbeat_ms": "often"},
            "heartbeat_ms = 'often' (from --heartbeat-ms): 'often' is not a duration",
        ),
        ({"heartbeat_ms": "5ms"}, "write a whole number of at least 10"),
        ({"heartbeat_ms": True}, "write a number"),
        ({"body_bytes_max": "1M"}, "'1M' is not a size"),
        ({"merge_count_max": "0"}, "write a whole number from 1 to 10000"),
        ({"log_level": "loud"}, "write debug, info, warning or error"),
        ({"insecure": "perhaps"}, "write true or false"),
        ({"heartbeat_ms": "200"}, "one late heartbeat would start an election"),
        ({"election_timeout_max_ms": "300"}, "or elections tie"),
        ({"body_bytes_max": "-1"}, "--body-bytes-max"),
        ({"http_hosts": "falconq.example:8080"}, "'falconq.example:8080' is neither * nor a name without a port"),
        ({"http_hosts": "a*.example"}, "'a*.example' is neither * nor a name"),
        ({"http_hosts": "http://falconq.example"}, "is neither * nor a name"),
        ({"cors_origins": "app.example"}, "'app.example' is neither * nor an origin without a path"),
        ({"cors_origins": "https://app.example/"}, "such as https://app.example"),
        ({"cors_origins": "https://*.example"}, "is neither * nor an origin"),
        ({"cors_origins": "null"}, "'null' is neither * nor an origin"),
        ({"jwt_roles": "sub=a -> admin"}, "jwt_issuer is not set"),
        ({"jwt_issuer": "i"}, "jwt_issuer is set and jwt_keys is not"),
        ({"jwt_issuer": "i", "jwt_keys": "https://i/keys"}, "jwt_issuer is set and jwt_roles is not"),
        (
            {**ISSUER, "jwt_keys": "http://i/keys"},
            "jwt_keys is http://i/keys, which is neither a file nor an https URL",
        ),
        ({**ISSUER, "jwt_audience": ""}, "jwt_audience is empty"),
        ({**ISSUER, "jwt_roles": "sub=a admin"}, "'sub=a admin' is not CLAIM=VALUE -> ROLES, such as"),
        ({"config": "/nowhere/falconq.toml"}, "/nowhere/falconq.toml does not exist"),
    ],
)
def test_what_cannot_work_is_refused_with_a_sentence(flags: dict[str, object], says: str) -> None:
    with pytest.raises(ConfigurationError) as refused:
        load_settings(flags)
    assert says in refused.value.message


def test_a_secret_makes_a_reachable_cluster_possible(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FALCONQ_CLUSTER_SECRET", "s3cret-of-some-length")
    settings = load_settings({"peers": "n1=10.0.0.1:1,n2=10.0.0.2:1", "insecure": True})
    assert settings.is_cluster
    assert "s3cret" not in repr(settings)
    assert settings.secrets == ("s3cret-of-some-length",)


def test_the_secrets_of_a_file_are_the_first_to_send_and_the_second_to_take(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text("the-new-one-of-two\nthe-old-one-of-two\n")
    settings = load_settings({"cluster_secret_file": str(file)})
    assert settings.secrets == ("the-new-one-of-two", "the-old-one-of-two")
    assert "of-two" not in repr(settings)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("fifteen-letters", "has a secret of fewer than 16 characters, which could be guessed"),
        ("long-enough-at-least short", "has a secret of fewer than 16 characters"),
        ("one two three", "has 3 words"),
        ("the-same-one-twice the-same-one-twice", "has the same secret twice"),
    ],
)
@pytest.mark.parametrize("is_file", [False, True])
def test_a_secret_that_could_be_guessed_or_read_wrongly_is_refused_and_not_shown(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, text: str, says: str, is_file: bool
) -> None:
    if is_file:
        (tmp_path / "secret").write_text(text)
        monkeypatch.setenv("FALCONQ_CLUSTER_SECRET_FILE", str(tmp_path / "secret"))
    else:
        monkeypatch.setenv("FALCONQ_CLUSTER_SECRET", text)
    with pytest.raises(ConfigurationError) as refused:
        load_settings({})
    assert says in refused.value.message
    assert not any(word in refused.value.message for word in text.split() if len(word) > len("short"))


def test_a_secret_file_that_is_missing_or_empty_or_beside_a_secret_is_refused(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "secret"
    with pytest.raises(ConfigurationError, match="can't be read: No such file"):
        load_settings({"cluster_secret_file": file})
    file.write_text("\n")
    with pytest.raises(ConfigurationError, match="is empty"):
        load_settings({"cluster_secret_file": file})
    monkeypatch.setenv("FALCONQ_CLUSTER_SECRET", "s3cret-of-some-length")
    with pytest.raises(ConfigurationError, match="are both given"):
        load_settings({"cluster_secret_file": file})


def test_a_problem_names_the_variable_or_the_file_that_it_comes_from(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("FALCONQ_HEARTBEAT_MS", "often")
    with pytest.raises(ConfigurationError, match=r"heartbeat_ms = 'often' \(from FALCONQ_HEARTBEAT_MS\)"):
        load_settings({})
    monkeypatch.delenv("FALCONQ_HEARTBEAT_MS")
    file = tmp_path / "falconq.toml"
    file.write_text('heartbeat_ms = "often"\n')
    with pytest.raises(ConfigurationError, match=r"heartbeat_ms = 'often' \(from the config file\)"):
        load_settings({"config": file})
    file.write_bytes(b"node_id = '\xff'")
    with pytest.raises(ConfigurationError, match="is not UTF-8"):
        load_settings({"config": file})


def test_a_variable_that_is_no_setting_is_told_with_the_nearest_one_and_those_of_kubernetes_are_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in [name for name in os.environ if name.startswith("FALCONQ_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("FALCONQ_HARTBEAT_MS", "50")
    for name, value in {
        "FALCONQ_PORT": "tcp://10.0.0.1:80",
        "FALCONQ_SERVICE_HOST": "10.0.0.1",
        "FALCONQ_SERVICE_PORT_HTTP": "80",
        "FALCONQ_PORT_80_TCP_ADDR": "10.0.0.1",
    }.items():
        monkeypatch.setenv(name, value)
    (doubt,) = load_settings({}).doubts()
    assert doubt == "FALCONQ_HARTBEAT_MS is not a setting and is ignored; did you mean FALCONQ_HEARTBEAT_MS?"


def test_an_even_number_of_members_is_doubted() -> None:
    four = ",".join(f"n{n}=127.0.0.1:{n}" for n in range(1, 5))
    (doubt,) = [text for text in load_settings({"peers": four}).doubts() if "members" in text]
    assert doubt == "a cluster of 4 members survives the loss of 1, just like a cluster of 3: use 3 or 5 members"
    assert not [text for text in load_settings({"peers": THREE}).doubts() if "members" in text]


def test_an_empty_data_directory_is_doubted(tmp_path: Path) -> None:
    (file := tmp_path / "falconq.toml").write_text('data_dir = ""\n')
    assert [text for text in load_settings({"config": file}).doubts() if "data_dir is empty" in text]


def test_a_file_with_an_unknown_key_or_no_toml_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "falconq.toml"
    file.write_text("hartbeat_ms = 50\n")
    with pytest.raises(ConfigurationError, match="'hartbeat_ms' is not a setting"):
        load_settings({"config": file})
    file.write_text("hartbeat_ms: 50\n")
    with pytest.raises(ConfigurationError, match="is not valid TOML"):
        load_settings({"config": file})


def test_peers_get_the_advertised_address() -> None:
    settings = Settings(http_address="0.0.0.0:8080", http_advertise="node1:80", insecure=True)
    assert settings.http_address.is_wildcard
    assert str(settings.advertised_http) == "node1:80"


@given(st.text(max_size=40))
def test_any_text_is_an_address_or_a_sentence(text: str) -> None:
    for read in (Address.parse, parse_peers):
        try:
            read(text)
        except ValueError as error:
            assert str(error)  # noqa: PT017 (most texts are refused, some are not)


@given(st.sampled_from(["127.0.0.1", "::1", "node-1.example"]), st.integers(0, 65535))
def test_an_address_is_read_as_it_is_written(host: str, port: int) -> None:
    address = Address(host, port)
    assert Address.parse(str(address)) == address


def test_a_limit_of_capacity_is_said_in_commands_only_when_it_is_not_that_of_the_machine() -> None:
    assert capacity_from(load_settings()) == Capacity()
    assert capacity_from(load_settings({"topics_max": 5, "held_max": 7})) == Capacity(topics_max=5, held_max=7)


@pytest.mark.parametrize("given", [{}, {"delayed_max": 5_000_000}])
def test_one_topic_may_use_the_whole_limit_of_delayed_messages(given: dict[str, int]) -> None:
    limits = limits_within(MachineLimits(), capacity_from(load_settings(given)))
    assert limits.delayed_per_topic_max >= limits.delayed_max


@pytest.mark.parametrize(
    ("name", "value"), [("topics_max", 100_001), ("dedupe_max", 0), ("partitions_per_topic_max", 257)]
)
def test_a_limit_of_capacity_beyond_what_the_machine_can_take_is_refused(name: str, value: int) -> None:
    with pytest.raises(ConfigurationError, match=f"{name} = {value} "):
        load_settings({name: value})


def test_config_and_token_files_are_read_as_people_save_them(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    assert load_settings({"config": INPUTS / "node-bom.toml"}).node_id == "n1"
    assert load_settings({"config": INPUTS / "node-home.toml"}).data_dir == tmp_path / "home/falconq"
    spelled = load_settings({"config": INPUTS / "node-spellings.toml"})
    assert (spelled.log_level, spelled.peers) == ("info", {"n1": Address("127.0.0.1", 7001)})
    assert load_settings({"admin_token_file": INPUTS / "token-bom.txt"}).admin_tokens == ("example-token-not-a-secret",)
    Path("wide.toml").write_text('node_id = "wide"\r\n', encoding="utf-16")
    with pytest.raises(ConfigurationError, match=r"wide\.toml is not UTF-8 .*; save it as UTF-8"):
        load_settings({"config": "wide.toml"})


def test_variables_from_a_file_with_windows_line_endings_are_read_without_them(monkeypatch):
    given = {"DATA_DIR": "data", "NODE_ID": "n7", "INSECURE": "true", "LOG_FORMAT": "JSON", "DRAIN_MS": "2s"}
    for name, value in given.items():
        monkeypatch.setenv(f"FALCONQ_{name}", f"{value}\r")
    found = load_settings({"body_bytes_max": "2MiB"})
    assert (found.data_dir, found.node_id, found.insecure, found.log_format) == (Path("data"), "n7", True, "json")
    assert (found.drain_ms, found.body_bytes_max) == (2000, 2 * 1024 * 1024)


@pytest.mark.parametrize("written", ["~/falconq", "data\r"])
def test_a_data_directory_that_exists_under_its_literal_name_stays_in_use(monkeypatch, tmp_path, written):
    monkeypatch.chdir(tmp_path)
    Path(written).mkdir(parents=True)
    assert load_settings({"data_dir": written}).data_dir == Path(written)


def test_durations_and_sizes_take_units():
    durations = {"250": 250, "600000.0": 600_000, "1e3": 1000, "1.5s": 1500, "1h30m": 5_400_000, "70 days": 6048000000}
    assert {text: parse_duration_ms(text) for text in durations} == durations
    assert parse_duration_ms("0.5", unit_ms=1000) == 500
    sizes = {"1_000": 1000, "2kB": 2000, "64MiB": 64 << 20, "1Gi": 1 << 30, "1.5 GB": 1_500_000_000}
    assert {text: parse_size(text) for text in sizes} == sizes


@pytest.mark.parametrize("text", ["", "inf", "nan", "-1", "5:00", "1,5s", "5x", "s", "1M", "1e999", "5m30"])
def test_an_ambiguous_duration_or_size_is_refused(text):
    for parse in (parse_duration_ms, parse_size):
        with pytest.raises(ValueError, match="use a unit"):
            parse(text)
