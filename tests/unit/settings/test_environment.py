"""Settings from environment variables: precedence, syntax, secrets and mistakes."""

import json
from itertools import islice
from pathlib import Path

import msgspec
import pytest

from coeld.errors import ConfigError
from coeld.host import child
from coeld.settings import config
from coeld.settings.config import Config, load
from coeld.settings.environment import read_environment_file, strip_quotes, warnings, with_variable
from coeld.ui.cli import main, parser_for
from coeld.ui.commands.doctor import examine

CHANGED = Path(__file__).parents[2] / "promises/agent_changed.toml"


@pytest.fixture(autouse=True)
def no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(config, "SYSTEM_FILE", tmp_path / "system.toml")
    monkeypatch.setattr(config, "SYSTEM_VARIABLES", tmp_path / "agent.env")
    monkeypatch.setattr(config, "SEARCHED", (Path("agent.toml"), config.SYSTEM_FILE))


def test_variables_can_say_all_that_a_file_says() -> None:
    expected = load(CHANGED, {})
    environ = {
        f"COELD_{section}_{key}".upper(): value if isinstance(value, str) else json.dumps(value)
        for section, values in msgspec.to_builtins(expected).items()
        for key, value in values.items()
        if not key.endswith("_is_set")
    }
    assert load(None, environ) == expected != Config()
    assert not [*warnings(Config, environ)]


def test_a_variable_overrides_the_file_unless_it_is_empty() -> None:
    Path("agent.toml").write_text('[device]\nname = "a"\n[api]\ntcp_port = "x"\nlisten = ["::"]')
    found = load(None, {"COELD_API_TCP_PORT": "8000", "COELD_DEVICE_NAME": ""})
    assert (found.device.name, found.api.tcp_port, found.api.listen) == ("a", 8000, ("::",))


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("device.name", "007", "007"),
        ("device.name", "[a], b", "[a], b"),
        ("memory.budget_mb", "2 GB", 2000),
        ("memory.offload", "False", False),
        ("network.allow_unencrypted", "1", True),
        ("network.blob_mb_per_s", "2.5", 2.5),
        ("engine.kv_cache_bits", "8", 8),
        ("engine.kv_cache_bits", "Auto", "auto"),
        ("engine.gpu", "ON", "on"),
        ("swarm.neighbours", "a, b:1,", ("a", "b:1")),
        ("swarm.neighbours", "[::1]:7,[fd00::2]", ("[::1]:7", "[fd00::2]")),
        ("model.install", '["a,b", "hf:c\\/d"]', ("a,b", "hf:c/d")),
        ("model.install", "['a', ]", ("a",)),
        ("model.install", "[]", ()),
    ],
)
def test_values_are_read_by_the_type_of_their_key(key: str, text: str, value: object) -> None:
    section, name = key.split(".")
    found = load(None, {f"COELD_{section}_{name}".upper(): text})
    assert getattr(getattr(found, section), name) == value


@pytest.mark.parametrize(
    ("name", "text", "says"),
    [
        ("COELD_API_TCP_PORT", "eighty", "must be a whole number between 0 and 65535"),
        ("COELD_API_TCP_PORT", "9" * 5000, "must be a whole number"),
        ("COELD_API_LISTEN", "0.0.0.0", "set api.tcp_port, too"),
        ("COELD_MEMORY_OFFLOAD", "maybe", "must be true or false"),
        ("COELD_ENGINE_PATIENCE_S", "nan", "must be a number"),
        ("COELD_SWARM_SILENCE_MS", "100", "at least twice"),
        ("COELD_MODEL_INSTALL", "[a, b]", "not a valid list"),
        ("COELD_MODEL_INSTALL", "[" * 5000, "not a valid list"),
        ("COELD_MODEL_INSTALL", "[" * 900 + "]" * 900, "list"),
        ("COELD_MODEL_INSTALL", f"[{'9' * 99}]", "list"),
        ("COELD_DEVICE_NAME", "K\udcfcche", "not UTF-8"),
        ("COELD_DEVICE_NAME_FILE", "/dev/zero", "longer than"),
        ("COELD_SWARM_BROKERS_FILE", "missing", "missing cannot be read"),
        ("COELD_SWARM_BROKERS_FILE", "mqtt://me:secret@pi", "cannot be read"),
        ("COELD_SWARM_BROKERS", "http://me:secret@pi", "must look like"),
        ("COELD_SWARM_BROKERS", '["mqtt://me:secret@pi"', "not a valid list"),
    ],
    ids=lambda value: ascii(value[:24]),
)
def test_a_wrong_value_is_refused_with_its_variable(name: str, text: str, says: str) -> None:
    with pytest.raises(ConfigError, match=f"^{name}: .*{says}") as caught:
        load(None, {name: text})
    assert "secret" not in str(caught.value)


def test_a_value_can_come_from_a_file() -> None:
    Path("brokers").write_text("mqtt://me:secret@a\nmqtt://b\n")
    environ = {"COELD_SWARM_BROKERS_FILE": "brokers"}
    assert load(None, environ).swarm.brokers == ("mqtt://me:secret@a", "mqtt://b")
    assert not [*warnings(Config, environ)]
    with pytest.raises(ConfigError, match="both set"):
        load(None, environ | {"COELD_SWARM_BROKERS": "mqtt://c"})


def test_a_token_from_the_environment_replaces_either_key_of_the_file() -> None:
    Path("agent.toml").write_text('swarm.token = "old"')
    swarm = load(None, {"COELD_SWARM_TOKEN_FILE": "/not/there/yet"}).swarm
    assert (swarm.token, swarm.token_file) == ("", "/not/there/yet")
    Path("agent.toml").write_text('swarm.token_file = "old"')
    swarm = load(None, {"COELD_SWARM_TOKEN": "new\n"}).swarm
    assert (swarm.token, swarm.token_file) == ("new", "")


def test_children_do_not_inherit_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COELD_SWARM_TOKEN", "hunter2")
    monkeypatch.setenv("COELD_SWARM_BROKERS", "mqtt://me:hunter2@pi")
    monkeypatch.setenv("COELD_DEVICE_NAME", "kitchen")
    assert "hunter2" not in str(child.environment())
    assert child.environment()["COELD_DEVICE_NAME"] == "kitchen"


def test_the_variables_of_the_service_apply_with_its_file_only() -> None:
    config.SYSTEM_VARIABLES.write_text(
        "# COELD_ENGINE_GPU=on\nCOELD_DEVICE_STORE_DIR=\"/mnt/my ssd\"\nCOELD_DEVICE_NAME='a'\n"
    )
    found = load(None, {"COELD_DEVICE_NAME": "b"})
    assert (found.device.store_dir, found.device.name) == ("/mnt/my ssd", "b")
    assert found.engine.gpu == "off"
    Path("agent.toml").write_text("")
    assert load(None, {}) == Config()


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("COELD_API_TCP_PROT", "COELD_API_TCP_PORT"),
        ("COELD_API_PORT", "COELD_API_TCP_PORT"),
        ("COELD_PORT", "COELD_API_TCP_PORT"),
        ("COELD_TOKEN", "COELD_SWARM_TOKEN"),
        ("COELD_TOKEN_FILE", "COELD_SWARM_TOKEN_FILE"),
        ("COELD_SWARM_NEIGHBORS", "COELD_SWARM_NEIGHBOURS"),
        ("COELD_SWARM_MQTT_PORT", "COELD_NETWORK_MQTT_PORT"),
        ("COELD_STOER", "COELD_STORE"),
        ("coeld_device_name", "COELD_DEVICE_NAME"),
    ],
)
def test_a_mistyped_name_gets_the_nearest_right_one(typed: str, meant: str) -> None:
    says = f"{typed} is not a setting and is ignored. Did you mean {meant}?"
    assert [*warnings(Config, {typed: "8000"})] == [says]


def test_the_variables_of_kubernetes_and_of_earlier_versions_pass_in_silence() -> None:
    environ = {"COELD_STORE": "/a", "COELD_KERNELS": "avx2", "COELD_GPU_LOG_LEVEL": "1"}
    for service in ("COELD", "COELD_API", "COELD_API_TCP"):
        environ |= {
            f"{service}_SERVICE_HOST": "10.43.0.9",
            f"{service}_SERVICE_PORT": "8000",
            f"{service}_SERVICE_PORT_HTTP": "8000",
            f"{service}_PORT": "tcp://10.43.0.9:8000",
            f"{service}_PORT_8000_TCP": "tcp://10.43.0.9:8000",
            f"{service}_PORT_8000_TCP_ADDR": "10.43.0.9",
        }
    assert load(None, environ) == Config()
    assert not [*warnings(Config, environ)]


def test_commands_find_the_socket_by_a_variable_and_a_flag_overrides_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COELD_API_SOCKET", str(tmp_path / "variable.sock"))
    monkeypatch.setenv("COELD_SWARM_TOKN", "hunter2")
    assert main(["status"]) == 1
    said = capsys.readouterr().err
    assert "variable.sock" in said
    assert "Did you mean COELD_SWARM_TOKEN?" in said
    assert "hunter2" not in said
    assert main(["status", "--socket", "flag.sock"]) == 1
    assert "flag.sock" in capsys.readouterr().err


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_only_the_settings_in_the_services_file_must_be_utf8(end: str) -> None:
    text = "# Küche\nCOELD_DEVICE_STORE_DIR=/mnt/\\\nssd\n"
    config.SYSTEM_VARIABLES.write_text(text, "cp1252", newline=end)
    assert load(None, {}).device.store_dir == "/mnt/ssd"
    config.SYSTEM_VARIABLES.write_text(text + "COELD_DEVICE_NAME=Küche", "cp1252", newline=end)
    with pytest.raises(ConfigError, match="line 4: COELD_DEVICE_NAME is not UTF-8"):
        load(None, {})
    config.SYSTEM_VARIABLES.write_bytes(bytes(40))
    with pytest.raises(ConfigError, match=r"agent\.env cannot be read"):
        load(None, {})


@pytest.mark.parametrize("origins", ['"*,app://a"', '"*", "app://a"', """'["*", "app://a"]'"""])
def test_literal_quotes_are_removed(origins: str) -> None:
    environ = {"COELD_API_ORIGINS": origins, "COELD_API_TCP_PORT": '"80"', "COELD_ENGINE_GPU": '""'}
    environ |= {"COELD_DEVICE_STORE_DIR": '"/Bo\'s ssd"', "COELD_STORE": "'/data'"}
    strip_quotes(environ)
    found = load(None, environ)
    assert (found.api.origins, found.api.tcp_port) == (("*", "app://a"), 80)
    assert (found.device.store_dir, environ["COELD_STORE"]) == ("/Bo's ssd", "/data")


def test_a_value_in_a_large_file_is_refused() -> None:
    Path("name").write_text("x" * 1_000_000)
    with pytest.raises(ConfigError, match="longer than"):
        load(None, {"COELD_DEVICE_NAME_FILE": "name"})


def test_shell_syntax_in_the_services_file_gets_one_warning_per_line(monkeypatch, capsys) -> None:
    path = config.SYSTEM_VARIABLES
    path.write_text(
        "# export COELD_ENGINE_GPU=on\n"
        "export COELD_SWARM_TOKEN=secret\n"
        "COELD_DEVICE_STORE_DIR=/mnt/ssd  # the SSD\n"
        'COELD_MODEL_NAME="a" #b\n'
        'COELD_DEVICE_STATE_DIR="/a # b"\nCOELD_DEVICE_NAME=Pi #2\nCOELD_API_SOCKET=/a#b\n'
    )
    for name, value in read_environment_file(path).items():  # as systemd does
        monkeypatch.setenv(name, value)
    assert main(["config"]) == 0
    comment = "includes the text after # in its value. Give a comment its own line."
    assert sorted(capsys.readouterr().err.splitlines()) == [
        f"coeld: {path}, line 2: COELD_SWARM_TOKEN is ignored. Remove the word `export`.",
        f"coeld: {path}, line 3: COELD_DEVICE_STORE_DIR {comment}",
        f"coeld: {path}, line 4: COELD_MODEL_NAME {comment}",
    ]


def test_a_daemon_that_may_not_read_the_file_still_warns_of_a_comment() -> None:
    (warning,) = config.environment_warnings({"COELD_DEVICE_STORE_DIR": "/mnt/ssd  # the SSD"})
    assert warning.startswith("COELD_DEVICE_STORE_DIR includes the text after #")


def test_each_line_without_effect_is_named_once_and_fails_doctor() -> None:
    path = config.SYSTEM_VARIABLES
    path.write_text(
        "COELD_API_TCP_PORT: 8550\n"
        "coeld_api_tcp_port=8550\n"
        "api.tcp_port = 8550\n"
        "COELD_API_TCP_PROT=8550\n"
        "secret\n"
        "\n  # a comment\n; another\nhttps_proxy=http://a\nCOELD_STORE=/a\\\nb\nCOELD_NONE=\n"
    )
    shape = "this line is ignored. Write it as NAME=VALUE, or begin it with #."
    name = "is not a setting and is ignored. Did you mean COELD_API_TCP_PORT?"
    expected = [
        f"{path}, line 1: {shape}",
        f"{path}, line 2: coeld_api_tcp_port {name}",
        f"{path}, line 3: api.tcp_port {name}",
        f"{path}, line 4: COELD_API_TCP_PROT {name}",
        f"{path}, line 5: {shape}",
    ]
    assert [*config.environment_warnings({})] == expected
    assert len([*config.environment_warnings(read_environment_file(path))]) == len(expected)
    checks = examine(parser_for(["doctor"]).parse_args(["doctor", "--socket", "none"]))
    found = (check.advice for check in checks if check.name == "configuration")
    assert [*islice(found, len(expected))] == expected


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (b"", b""),
        (b"# K\xfcche \x85\r\nA=1", b"# K\xfcche \x85\nA=1\n"),
        ("# Küche\nA=1\n".encode("utf-16"), "# Küche\nA=1\n".encode()),
        (b"A=1\n COELD_ENGINE_GPU = o\\\nn\n", b"A=1\n"),
        (b"A=1\\\n", b"A=1\\\n\n"),
    ],
)
def test_setting_a_variable_keeps_the_other_lines(tmp_path, before, after):
    (path := tmp_path / "agent.env").write_bytes(before)
    assert with_variable(path, "COELD_ENGINE_GPU", "off") == after + b"COELD_ENGINE_GPU=off\n"
