"""Tests for the output, exit codes and error messages of `kage doctor` and `kage iam-policy`."""

import json
import re
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from agent.api.reports import DoctorReport, DoctorView
from agent.aws.metadata import ENDPOINT_VARIABLE
from agent.cli.main import main
from agent.cli.setup import doctor
from agent.comm import keys
from agent.doctor.checks import AWS_GROUPS, CHECKS
from agent.doctor.contract import DoctorOutcome
from agent.terminal import exits
from tests.aws_server import AwsServer, MetadataServer, World
from tests.aws_server.fixtures import aws_process, aws_server, only_loopback, world
from tests.support.small_cluster import SCRIPT, cluster_toml

pytestmark = pytest.mark.slow

__all__ = ["aws_process", "aws_server", "only_loopback", "world"]

ROUTE = (
    'kit = "route"\ndestination = "10.1.0.10/32"\n'
    'route_tables = ["rtb-0000000000000000a", "rtb-0000000000000000c"]\n'
    'node.db-02.route_tables = ["rtb-0000000000000000d"]\n'
)
ARN = "arn:{}:ec2:{}:{}:route-table/rtb-0000000000000000{}".format


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """Return a configuration file that does not use AWS."""
    keys.generate(tmp_path / "key")
    path = tmp_path / "cluster.toml"
    path.write_text(cluster_toml(tag="it", key=tmp_path / "key"))
    return path


@pytest.fixture
def routed(file: Path) -> Path:
    """Return a configuration file with a `route` resource."""
    file.write_text(file.read_text().replace(SCRIPT, ROUTE))
    return file


@pytest.fixture
def no_imds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Point the instance metadata service (IMDS) endpoint at a closed local port."""
    monkeypatch.setenv(ENDPOINT_VARIABLE, "http://127.0.0.1:9")


def allowed_route_tables(text: str) -> list[str]:
    """Return the ARNs of the route tables that the IAM policy `text` allows a node to change."""
    (found,) = [each for each in json.loads(text)["Statement"] if each["Sid"] == "MoveRoutes"]
    resources: list[str] = found["Resource"]
    return resources


def test_doctor_reports_every_check_in_both_text_and_json(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code = main(["--config", str(file), "doctor", "--node", "db-01", "--json"])
    report = json.loads(capsys.readouterr().out)
    told = {row["check"] for row in report["rows"]}
    # These checks do not apply to this configuration.
    silent = {"watchdog", "aws-limits", "kept-addresses", "metadata-users", "credentials", "environment-file"}
    silent |= {"leftovers", "subscriptions"}
    assert (
        told == {doctor.KAGE_CHECK} | {each.name for each in CHECKS if each.group not in AWS_GROUPS} - silent
    )
    assert "the AWS account was not checked, because this configuration does not use AWS." in report["notes"]
    good = all(row["outcome"] == "ok" for row in report["rows"])
    assert code == (exits.OK if good else exits.REFUSED)
    main(["--config", str(file), "doctor", "--node", "db-01"])
    text = capsys.readouterr().out
    for row in report["rows"]:
        assert re.search(
            rf"^  {row['outcome']} +{row['check']}: {re.escape(row['text'])}$", text, re.MULTILINE
        )
        assert (
            bool(row["remedy"]) == (row["outcome"] != DoctorOutcome.OK.value) or row["outcome"] == "unknown"
        )
    counts = ", ".join(
        f"{sum(r['outcome'] == o.value for r in report['rows'])} {o.value}" for o in DoctorOutcome
    )
    assert text.endswith(f"\n\n{counts}\n")


def test_doctor_includes_findings_of_kage_check(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file.write_text(file.read_text().replace("/bin/true", "/bin/gone"))
    assert main(["--config", str(file), "doctor", "--node", "db-01"]) == exits.REFUSED
    text = capsys.readouterr().out
    assert "  problem  check: it: /bin/gone: No such file or directory\n             remedy: correct" in text


def test_doctor_reports_unreachable_aws_as_unknown(
    routed: Path, no_imds: None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--config", str(routed), "doctor", "--node", "db-01", "--json"]) == exits.REFUSED
    rows = json.loads(capsys.readouterr().out)["rows"]
    away = [row for row in rows if row["group"] == "account" or row["text"].startswith("it: ")]
    assert {row["outcome"] for row in away} == {"unknown"}
    assert {row["check"] for row in away} > {"addresses", "check"}


def test_doctor_requires_valid_node_name(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--config", str(file), "doctor"]) == exits.USAGE
    assert "specify --node with one of: db-01, db-02" in capsys.readouterr().err
    assert main(["--config", str(file), "doctor", "--node", "db-03"]) == exits.USAGE
    assert 'unknown node "db-03"' in capsys.readouterr().err


def test_invalid_or_missing_config_exits_2_with_hint(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file.write_text("[cluster]")
    for verb, another in (("doctor", "kage doctor FILE"), ("iam-policy", "kage --config FILE iam-policy")):
        for path, hint in ((file, f"kage check {file}"), (Path("/gone.toml"), another)):
            assert main(["--config", str(path), verb]) == exits.USAGE
            assert f"hint: {hint}\n" in capsys.readouterr().err


def test_doctor_accepts_config_file_as_argument(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    main(["--config", "/gone.toml", "doctor", str(file), "--node", "db-01"])
    assert capsys.readouterr().out.startswith(f"{file}: digest ")


def test_iam_policy_output_is_identical_with_json_option(
    routed: Path, no_imds: None, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["--config", str(routed), "iam-policy", "--account", "123456789012", "--region", "eu-west-1"]
    assert main(command) == exits.OK
    policy, complaints = capsys.readouterr()
    assert complaints == ""
    assert allowed_route_tables(policy) == [ARN("aws", "eu-west-1", "123456789012", each) for each in "acd"]
    assert main([*command, "--json"]) == exits.OK
    assert capsys.readouterr().out == policy


def test_iam_policy_validates_region_format(routed: Path, capsys: pytest.CaptureFixture[str]) -> None:
    policy = ["--config", str(routed), "iam-policy", "--account", "123456789012", "--region"]
    with pytest.raises(SystemExit):
        main([*policy, "tokyo"])
    assert 'invalid AWS region "tokyo": expected a name such as ap-northeast-1' in capsys.readouterr().err
    assert main([*policy, "ap-northeast-17"]) == exits.OK, "one that is newer than this version"


def test_iam_policy_requires_twelve_digit_account(routed: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--config", str(routed), "iam-policy", "--account", "1111-2222-3333"])
    assert 'invalid AWS account ID "1111-2222-3333": expected 12 digits' in capsys.readouterr().err


def test_iam_policy_for_one_node_excludes_resources_of_peers(
    routed: Path, no_imds: None, capsys: pytest.CaptureFixture[str]
) -> None:
    command = [
        "--config",
        str(routed),
        "iam-policy",
        "--account",
        "111122223333",
        "--region",
        "us-gov-west-1",
    ]
    main([*command, "--node", "db-02"])
    assert allowed_route_tables(capsys.readouterr().out) == [
        ARN("aws-us-gov", "us-gov-west-1", "111122223333", "d")
    ]
    assert main([*command, "--node", "db-03"]) == exits.USAGE
    assert "the nodes are db-01, db-02" in capsys.readouterr().err


def test_iam_policy_defaults_to_account_and_region_from_imds(
    routed: Path,
    aws_server: AwsServer,
    world: World,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    with MetadataServer(world.profile("db-01")) as imds:
        monkeypatch.setenv(ENDPOINT_VARIABLE, imds.url)
        assert main(["--config", str(routed), "iam-policy"]) == exits.OK
    policy, complaints = capsys.readouterr()
    assert (allowed_route_tables(policy)[0], complaints) == (
        ARN("aws", world.region, "123456789012", "a"),
        "",
    )


def test_iam_policy_uses_wildcard_and_warns_when_account_is_unknown(
    routed: Path, no_imds: None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--config", str(routed), "iam-policy", "--region", "eu-west-1"]) == exits.OK
    policy, complaints = capsys.readouterr()
    assert allowed_route_tables(policy)[0] == ARN("aws", "eu-west-1", "*", "a")
    assert "the policy's ARNs use * for the unknown values\n  hint: specify --account\n" in complaints


@pytest.mark.parametrize(("outcome", "code"), [("warning", 0), ("unknown", 1), ("problem", 1)])
def test_only_a_warning_leaves_the_exit_code_at_zero(
    outcome: str, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [DoctorView(group="host", check="credentials", outcome=outcome, text="text")]
    report = DoctorReport(source="", digest="", node="db-01", rows=rows)
    monkeypatch.setattr("agent.cli.setup.doctor._build_report", AsyncMock(return_value=report))
    example = Path(__file__).parents[3] / "examples/garoon/cluster.toml"
    assert main(["doctor", str(example), "--node", "db-01"]) == code


def test_doctor_estimates_full_resync_in_a_note(file, monkeypatch, capsys):
    text = file.read_text().replace(SCRIPT, 'kit = "mirror"\ndisk = "/dev/absent"\nresync_limit = 1048576\n')
    file.write_text(text)
    monkeypatch.setattr(doctor, "run_host_checks", AsyncMock(return_value=([], [])))
    monkeypatch.setattr(doctor, "run_checks", AsyncMock(return_value=[]))
    command = ["--config", str(file), "doctor", "--node", "db-01"]
    assert main(command) == exits.OK
    assert "a full resync" not in capsys.readouterr().out
    monkeypatch.setattr(doctor, "device_size_bytes", lambda _disk: 600 << 20)
    assert main(command) == exits.OK
    assert "copies 600 MiB in about 10 min at 1.0 MiB/s" in capsys.readouterr().out


def test_doctor_does_not_advise_the_key_defaults(file, monkeypatch, capsys):
    monkeypatch.setattr(doctor, "run_host_checks", AsyncMock(return_value=([], [])))
    monkeypatch.setattr(doctor, "run_checks", AsyncMock(return_value=[]))
    command = ["--config", str(file), "doctor", "--node", "db-01"]
    assert main(command) == exits.OK
    assert "defaults" not in capsys.readouterr().out


@pytest.mark.parametrize(("outcome", "code"), [("unknown", exits.OK), ("problem", exits.REFUSED)])
def test_only_a_certainly_blocked_port_changes_the_exit_code(file, monkeypatch, outcome, code):
    rows = [DoctorView(group="host", check="firewall", outcome=outcome, text="text")]
    report = DoctorReport(source="", digest="", node="db-01", rows=rows)
    monkeypatch.setattr(doctor, "_build_report", AsyncMock(return_value=report))
    assert main(["--config", str(file), "doctor", "--node", "db-01"]) == code
