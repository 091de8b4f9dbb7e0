"""The kernels load OpenSSL at run time and build without its headers: compare what they copy."""

import re
import subprocess
from pathlib import Path

import pytest

FOLDER = Path(__file__).parents[2] / "coeld/engine/model/native/allreduce"
WIRE, SEAL = ((FOLDER / name).read_text() for name in ("wire.c", "seal.c"))
HEADERS = "".join(f"#include <openssl/{name}.h>\n" for name in ("err", "evp", "ssl", "x509"))
POINTEES = {
    "trust": "SSL_CTX",
    "ssl": "SSL",
    "method": "const SSL_METHOD",
    "stack": "OPENSSL_STACK",
    "x509": "X509",
    "type": "EVP_MD",
    "callback": "__typeof__(*(SSL_verify_cb)0)",
    "TLS_method": "const SSL_METHOD",
    "SSL_CTX_new": "SSL_CTX",
    "SSL_new": "SSL",
    "SSL_get0_verified_chain": "STACK_OF(X509)",
    "EVP_sha256": "const EVP_MD",
    "context": "EVP_CIPHER_CTX",
    "cipher": "EVP_CIPHER",
    "engine": "ENGINE",
    "EVP_CIPHER_CTX_new": "EVP_CIPHER_CTX",
    "EVP_aes_128_gcm": "const EVP_CIPHER",
    "EVP_chacha20_poly1305": "const EVP_CIPHER",
}
"""What their `void *` stand for, by the name of the parameter or of the function."""


def errors(code: str) -> str:
    command = ["cc", "-fsyntax-only", "-xc", "-"]
    done = subprocess.run(command, input=HEADERS + code, capture_output=True, text=True)
    return done.stderr if done.returncode else ""


def mismatches(wire: str) -> str:
    """The compiler's errors for every constant and prototype that differs from OpenSSL's."""
    enum = re.search(r"enum \{.*?\};", wire, re.DOTALL)[0]
    checks = [(name, f"{name} == ({value})") for name, value in re.findall(r"(\w+) = (.+?),", enum)]
    functions = re.findall(r"^ +use\((.*?), (\w+), (\(.*\))\)", wire, re.MULTILINE)
    assert len(functions) == wire.count("use(") > 5
    for result, name, parameters in functions:
        result = result.replace("void *", POINTEES.get(name, "void") + " *")
        parameters = re.sub(
            r"void \*(\w+)", lambda m: POINTEES.get(m[1], "void") + " *", parameters
        )
        checks += [
            (name, f"__builtin_types_compatible_p(__typeof__({name}), {result} {parameters})")
        ]
    asserts = "".join(f'_Static_assert({test}, "{name}");\n' for name, test in checks)
    return errors(f"typedef const unsigned char *Bytes;\n{asserts}")


@pytest.fixture(scope="module", autouse=True)
def headers() -> None:
    if errors('_Static_assert(OPENSSL_VERSION_MAJOR >= 3, "");'):
        pytest.skip("needs the headers of OpenSSL 3 (libssl-dev)")


def test_constants_and_prototypes_are_those_of_openssl() -> None:
    assert mismatches(WIRE) == mismatches(SEAL) == ""


@pytest.mark.parametrize(
    ("right", "wrong", "name"),
    [
        ("SSL_CTRL_MODE = 33", "SSL_CTRL_MODE = 32", "SSL_CTRL_MODE"),
        ("void *to, int room", "void *to, size_t room", "SSL_read"),
        ("use(long, SSL_CTX_ctrl", "use(int, SSL_CTX_ctrl", "SSL_CTX_ctrl"),
    ],
)
def test_a_wrong_copy_is_found(right: str, wrong: str, name: str) -> None:
    assert f'"{name}"' in mismatches(WIRE.replace(right, wrong))
