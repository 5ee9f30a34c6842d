"""Tests for the parsing of certificates."""

import subprocess

from agent.readiness.comparison.fingerprint import read_certificates
from tests.support.capabilities import needs, program


@needs(program("openssl"))
def test_root_certificate_with_serial_number_zero_is_read_without_a_warning(tmp_path):
    bundle = tmp_path / "bundle.pem"
    request = "openssl req -x509 -newkey ed25519 -nodes -keyout /dev/null -subj /CN=root -set_serial 0"
    subprocess.run([*request.split(), "-out", bundle], check=True, capture_output=True)
    (certificate,) = read_certificates(bundle)  # pytest turns a warning into an error.
    assert certificate.subject.rfc4514_string() == "CN=root"
