"""The files in deploy/, checked by Compose and by a real Kubernetes API server. Neither runs them.

The programs are in conda-forge's docker-compose, etcd, kubernetes-server and kubernetes-client.
"""

import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from coeld.settings.config import Config, parse
from coeld.settings.environment import overrides, warnings
from lab.daemons import driver
from lab.installing.machine import ROOT
from lab.waiting import until

pytestmark = pytest.mark.slow
MANIFEST = ROOT / "deploy/k3s.yaml"
Kubectl = Callable[..., subprocess.CompletedProcess[str]]


def need(*programs: str) -> None:
    if missing := [name for name in programs if not shutil.which(name)]:
        pytest.skip(f"not installed: {', '.join(missing)}")


def settings(environ: dict[str, str]) -> Config:
    assert not [*warnings(Config, environ)]
    return parse("", overrides=overrides(Config, environ))


def test_compose_accepts_its_file_and_coeld_the_variables(tmp_path: Path) -> None:
    need("docker-compose")
    command = ["docker-compose", "--file", ROOT / "deploy/compose.yaml", "config", "--format=json"]
    no_engine = {"PATH": os.environ["PATH"], "DOCKER_HOST": f"unix://{tmp_path}/none.sock"}
    service = json.loads(subprocess.check_output(command, env=no_engine))["services"]["coeld"]
    assert Path(service["build"]["context"], service["build"]["dockerfile"]).is_file()
    assert settings(service["environment"]).swarm.token_file == service["secrets"][0]["target"]


@contextmanager
def running(folder: Path, *command: str) -> Iterator[None]:
    with (
        (folder / f"{command[0]}.log").open("w") as log,
        subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as process,
    ):
        try:
            yield
        finally:
            process.kill()


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubectl]:
    """Runs kubectl against an API server of this test's own, on the loopback address."""
    need("etcd", "kube-apiserver", "kubectl")
    folder, token = tmp_path_factory.mktemp("kubernetes"), secrets.token_hex()
    client_port, peer_port, port = driver.free_ports(3)
    etcd = f"http://127.0.0.1:{client_port}"
    (folder / "users.csv").write_text(f"{token},admin,1,system:masters\n")
    form = serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL
    key = ec.generate_private_key(ec.SECP256R1())
    (folder / "key.pem").write_bytes(key.private_bytes(*form, serialization.NoEncryption()))
    database = (
        *("etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}"),
        f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
    )
    server = (
        *("kube-apiserver", f"--etcd-servers={etcd}", f"--secure-port={port}", "--cert-dir=."),
        *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1"),
        *("--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.43.0.0/16"),
        *("--token-auth-file=users.csv", "--service-account-issuer=https://localhost"),
        *("--service-account-key-file=key.pem", "--service-account-signing-key-file=key.pem"),
    )
    client = (
        *("kubectl", f"--kubeconfig={os.devnull}", f"--server=https://127.0.0.1:{port}"),
        *(f"--token={token}", "--certificate-authority=apiserver.crt", "--cache-dir=cache"),
    )

    def run(*words: str, text: str = "") -> subprocess.CompletedProcess[str]:
        command = [*client, *words]
        return subprocess.run(command, cwd=folder, input=text, capture_output=True, text=True)

    with ExitStack() as stack:
        stack.enter_context(running(folder, *database))
        stack.enter_context(running(folder, *server))
        until(lambda: run("get", "namespace", "default").returncode == 0, poll_s=1)
        yield run


def dry_run(kubectl: Kubectl, text: str) -> subprocess.CompletedProcess[str]:
    strict = "--dry-run=server", "--validate=strict", "--warnings-as-errors"
    return kubectl("apply", *strict, "--output=json", "--filename=-", text=text)


def test_kubernetes_accepts_the_manifest_and_coeld_the_variables(kubectl: Kubectl) -> None:
    done = dry_run(kubectl, MANIFEST.read_text())
    assert done.returncode == 0, done.stderr
    service, daemon_set = json.loads(done.stdout)["items"]
    template = daemon_set["spec"]["template"]
    assert service["spec"]["selector"] == template["metadata"]["labels"]
    (container,) = template["spec"]["containers"]
    config = settings({each["name"]: each.get("value", "node") for each in container["env"]})
    assert config.swarm.neighbours == (service["metadata"]["name"],)
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    assert config.swarm.token_file == f"{mounts['token']}/token"


def test_kubernetes_would_refuse_a_mistyped_field(kubectl: Kubectl) -> None:
    done = dry_run(kubectl, MANIFEST.read_text().replace("hostNetwork:", "hostNetwrok:"))
    assert done.returncode != 0
    assert "unknown field" in done.stderr
