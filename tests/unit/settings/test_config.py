"""The configuration: what is refused, and how it is said."""

import re
import tomllib
from pathlib import Path

import pytest

from coeld.errors import ConfigError
from coeld.settings.config import Config, example, load, parse
from coeld.settings.network import Broker, broker_at, split_address
from coeld.settings.text_files import read_text
from coeld.settings.toml_text import nested_keys

EXAMPLE = Path(__file__).parents[3] / "agent.toml.example"


def test_the_committed_example_is_the_one_the_code_generates() -> None:
    assert EXAMPLE.read_text() == example(), "run: coeld config > agent.toml.example"


def test_the_example_and_an_empty_file_say_nothing_but_the_defaults() -> None:
    assert parse(example()) == parse("") == Config()


def test_the_example_sets_no_key_and_each_comment_can_become_its_line() -> None:
    assert not any(tomllib.loads(example()).values())
    written = re.sub(r'(?m)^# (\w+ = (?:[\d.]+|true|false|"[^"]*"|\[.*\]))$', r"\1", example())
    keys = {f"{name}.{key}" for name, table in tomllib.loads(written).items() for key in table}
    assert keys == nested_keys(Config).keys()


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[engine]\nthread = 2", "unknown key engine.thread. Did you mean engine.threads?"),
        ("[enginee]\nthreads = 2", "unknown key enginee."),
        ("[swarm]\nmqtt_port = 1", "unknown key swarm.mqtt_port. Did you mean network.mqtt_port?"),
        ("[network]\ntcp_port = 1", "unknown key network.tcp_port. Did you mean api.tcp_port?"),
        ("[api]\nxyzzy = 1", "Known here: api.socket, api.tcp_port, "),
        ("threads = 2", "unknown key threads."),
        ("engine = 3", "write it as [engine]"),
        ('[engine]\nthreads = "two"', "engine.threads = 'two': must be a whole number"),
        ("[engine]\nthreads = true", "engine.threads = True: must be a whole number"),
        ("[engine]\nthreads = 1.5", "must be a whole number"),
        ("[engine]\nthreads = -1", "must be a whole number between 0 and 1024"),
        ("[engine]\nimage_pixels_max = 1920", "must be 0, or at least 10000"),
        ("[engine]\npatience_s = nan", "must be a number between 0.0 and 600.0"),
        ("[engine]\npatience_s = true", "must be a number"),
        ("[memory]\nbudget_mb = 99999999999", "memory.budget_mb"),
        (
            "[network]\ndata_port = 65536",
            "network.data_port = 65536: must be a whole number between 0 and 65535",
        ),
        ("[network]\nallow_unencrypted = 1", "must be true or false"),
        ('[network]\nhost = "192.168.1.300"\nallow_unencrypted = true', "is not a device's"),
        ('[network]\nhost = "192.168.1.20/24"', "is not a device's"),
        ('[network]\nhost = "pi.local"', "is not a device's"),
        ('[network]\nhost = "0.0.0.0"\nallow_unencrypted = true', "name one address"),
        ("[network]\ndata_port = 7000\nmqtt_port = 7000", "must differ"),
        ("[api]\ntcp_port = 1884", "must differ"),
        ('[swarm]\ndiscovery = "bonjour"', 'must be "mdns" or "off"'),
        ('[swarm]\nname = "Our Home"', "a-z, 0-9, - and _"),
        ('[swarm]\nname = ""', "1 to 32 characters"),
        ('[swarm]\nname = "a/b"', "a-z, 0-9"),
        ("[swarm]\nneighbours = [1]", "must be a list of texts"),
        ("[swarm]\nneighbours = 1", "must be a list of texts"),
        ('[swarm]\nneighbours = ["pi:"]', 'must be "host:port"'),
        ('[swarm]\nneighbours = ["http://pi"]', 'must be "host:port"'),
        ('[swarm]\nneighbours = ["pi1 pi2"]', 'must be "host:port"'),
        ('[network]\nannounce = ["192.168.1.300"]', 'must be "host:port"'),
        ('[network]\nannounce = ["pi:65536"]', 'must be "host:port"'),
        ('[network]\nannounce = [""]', 'must be "host:port"'),
        ('[network]\nannounce = ["0.0.0.0:1884"]', "line 2: network.announce = '0.0.0.0:1884'"),
        ('[network]\nannounce = ["::"]', "name an address that other devices can connect to"),
        ('[swarm]\ntoken = "a"\ntoken_file = "b"', "are both set"),
        ('[swarm]\ntoken = ["secret"]', "swarm.token = …: must be a text"),
        ('[swarm]\nneighbours = ["pi:0"]', 'must be "host:port"'),
        ('[swarm]\nneighbours = ["pi:²"]', 'must be "host:port"'),
        ('[swarm]\nbrokers = ["http://pi:1883"]', 'must look like "mqtt://host:port"'),
        ('[swarm]\nbrokers = ["mqtt://u:p@pi:1/x"]', 'must look like "mqtt://host:port"'),
        ("[swarm]\nheartbeat_ms = 2000", "must be at least twice swarm.heartbeat_ms"),
        ("[swarm]\nheartbeat_ms = 1500\nsuspicion_ms = 1000", "swarm.suspicion_ms"),
        ('[device]\nname = "a\\u0000b"', "NUL"),
        ('[device]\nhours = "22-7"', "hours = '22-7': must be hours like \"22:00-07:00\""),
        ("[engine\n", "not valid TOML"),
        ("[memory]\nnarrow = yes", "line 2, narrow: write true or false"),
        ("[memory]\nnarrow = True", "line 2, narrow: write true or false"),
        ("[engine]\nkl_budget = 0,02", "line 2, kl_budget: write a point"),
        ("[device]\nname = “kitchen”", "line 2, name: put text between straight quotes"),
        ('[device]\nstore_dir = "C:\\Users"', "line 2, store_dir: write \\\\ instead of \\"),
        ("[device]\nname = kitchen", "line 2, name: put text between quotes"),
        ("[device]\nname = " + "[" * 3000, "nested too deeply"),
        ("[engine]\nthreads = " + "9" * 5000, "the number is too long"),
    ],
)
def test_what_is_wrong_is_named_with_what_is_allowed(text: str, says: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(text, "agent.toml")
    assert says in str(caught.value)
    assert str(caught.value).startswith("agent.toml")


def test_the_line_of_a_mistake_is_named() -> None:
    with pytest.raises(ConfigError, match=r"^agent\.toml, line 4: engine\.threads = 'two'"):
        parse("# mine\n[memory]\n[ engine ]\n threads='two'", "agent.toml")


def test_another_address_needs_a_deliberate_word() -> None:
    config = parse('[network]\nhost = "192.168.1.7"\nallow_unencrypted = true')
    assert config.network.host == "192.168.1.7"


def test_sizes_are_read_with_their_unit() -> None:
    config = parse('[memory]\nbudget_mb = "2 GB"\n[device]\ndisk_free_mb = "1.5GiB"\ndisk_mb = 7')
    assert config.memory.budget_mb == 2000
    assert (config.device.disk_free_mb, config.device.disk_mb) == (1610, 7)
    with pytest.raises(ConfigError, match=r"line 2: memory\.budget_mb = '2 cows': must be a whole"):
        parse('[memory]\nbudget_mb = "2 cows"')


def test_a_whole_number_is_a_number() -> None:
    assert parse("[engine]\npatience_s = 3").engine.patience_s == 3.0


def test_a_missing_file_is_an_error_only_when_it_was_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("coeld.settings.config.SEARCHED", (Path("agent.toml"),))
    assert load(None) == Config()
    with pytest.raises(ConfigError, match="cannot be read"):
        load(tmp_path / "nowhere.toml")


def test_agent_toml_in_the_working_directory_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "agent.toml").write_text("[engine]\nthreads = 3")
    assert load(None).engine.threads == 3


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_a_file_of_any_editor_is_read(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "a.toml").write_text('[device]\nname = "Küche"', encoding)
    assert load(tmp_path / "a.toml").device.name == "Küche"


@pytest.mark.parametrize("data", [b"\xff\xfe\x00", '[device]\nname = "Küche"'.encode("cp1252")])
def test_what_is_in_no_known_encoding_says_how_to_save_it(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "a.toml").write_bytes(data)
    with pytest.raises(ConfigError, match="save it as UTF-8"):
        load(tmp_path / "a.toml")


def test_one_text_is_accepted_for_a_list_and_a_choice_in_any_case() -> None:
    swarm = '[swarm]\nneighbours = "a, b:1"\ndiscovery = "mDNS"\n'
    config = parse(swarm + '[api]\ntcp_port = 80\nlisten = "0.0.0.0"')
    assert config.api.listen == ("0.0.0.0",)
    assert (config.swarm.neighbours, config.swarm.discovery) == (("a", "b:1"), "mdns")


def test_a_section_appended_to_the_example_is_named_with_both_lines() -> None:
    lines = example().splitlines()
    first, second = lines.index("[api]") + 1, len(lines) + 1
    says = rf"line {second}: the section \[api\] is defined twice, here and in line {first};"
    with pytest.raises(ConfigError, match=says):
        parse(example() + "[api]\ntcp_port = 8000\n")
    with pytest.raises(ConfigError, match=r"line 4, threads: .* twice, here and in line 2;"):
        parse("[engine]\nthreads = 1\n\nthreads = 2")


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("pi", "pi", 1884),
        ("coeld.default.svc.cluster.local.", "coeld.default.svc.cluster.local.", 1884),
        ("my_stack-coeld-1:77", "my_stack-coeld-1", 77),
        ("192.168.1.7", "192.168.1.7", 1884),
        ("::1", "::1", 1884),
        ("fd00::1:5", "fd00::1:5", 1884),
        ("fd00::1884", "fd00::1884", 1884),
        ("[fd00::5]", "fd00::5", 1884),
        ("fe80::1%eth0", "fe80::1%eth0", 1884),
        ("[fe80::1%eth0]:77", "fe80::1%eth0", 77),
        ("fd00::5:1884", "fd00::5", 1884),
        ("fd00::5:31884", "fd00::5", 31884),
    ],
)
def test_an_address_needs_no_port(text: str, host: str, port: int) -> None:
    assert split_address("k", text) == (host, port)
    assert parse(f'swarm.neighbours = ["{text}"]\nnetwork.announce = ["{text}"]')


def test_addresses_with_brackets_and_default_ports() -> None:
    assert split_address("k", "[::1]:1884") == ("::1", 1884)
    assert split_address("k", "mqtt://192.168.1.21:1884") == ("192.168.1.21", 1884)
    assert broker_at("mqtt://pi.local") == Broker("pi.local", 1883)
    assert broker_at("mqtts://[::1]") == Broker("::1", 8883, tls=True)
    assert broker_at("mqtt://[::1]:77") == Broker("::1", 77)
    login = broker_at("mqtts://me:p%40s%2Fs%3A@pi:1")
    assert login == Broker("pi", 1, True, "me", "p@s/s:")
    assert broker_at("mqtt://me@pi") == Broker("pi", 1883, False, "me", "")


@pytest.mark.parametrize(
    "url",
    ["http://me:secret@pi", "mqtt://me:secret@", "mqtt://me:secret@pi/x", "mqtt://:secret@pi"],
)
def test_a_broker_that_is_none_is_refused_without_telling_the_password(url: str) -> None:
    for written in (f"['{url}']", f"'{url}'"):
        with pytest.raises(ConfigError, match=r"swarm\.brokers") as error:
            parse(f"[swarm]\nbrokers = {written}")
        assert "secret" not in str(error.value)


def test_of_a_long_text_only_the_beginning_is_read_and_no_character_is_halved(
    tmp_path: Path,
) -> None:
    (tmp_path / "t").write_text("aüb", "utf-8")
    assert [read_text(tmp_path / "t", count) for count in (1, 2, 3, 9)] == ["a", "a", "aü", "aüb"]
    (tmp_path / "t").write_bytes("aü".encode("cp1252"))
    with pytest.raises(ConfigError, match="line 1 is not UTF-8"):
        read_text(tmp_path / "t")


@pytest.mark.parametrize("password", ["Maple,7", "4711,Maple,x", "Maple/a,b", "a@Maple:x,b"])
def test_no_part_of_a_password_with_a_comma_is_shown(password: str) -> None:
    with pytest.raises(ConfigError, match=r"^COELD_SWARM_BROKERS: .*%2C") as error:
        load(EXAMPLE, {"COELD_SWARM_BROKERS": f"mqtt://pi:{password}@host"})
    assert "Maple" not in str(error.value)


@pytest.mark.parametrize(
    ("line", "is_advised"),
    [('budget_mb = "6000"', True), ('narrow = "false"', True), ('budget_mb = "-1"', False)],
)
def test_quotes_are_blamed_if_the_value_is_right_without_them(line: str, is_advised: bool) -> None:
    with pytest.raises(ConfigError) as error:
        parse(f"[memory]\n{line}")
    assert ("Remove the quotes." in str(error.value)) == is_advised
