"""The selection of the decisive line, on the output of Debian's applications."""

from __future__ import annotations

from random import Random

import pytest

from recovery_kits.sdk.log_lines import find_decisive_line, lead_with, strip_prefix

# The output of a failed start, and its decisive line.
STARTS = {
    "postgresql": (
        """Error: /usr/lib/postgresql/15/bin/pg_ctl start -D /var/lib/postgresql/15/main exited with status 1:
2027-01-04 05:00:01.123 GMT [812] LOG:  unrecognized configuration parameter "shared_bufers" in file "a.conf"
2027-01-04 05:00:01.123 GMT [812] FATAL:  configuration file "a.conf" contains errors
pg_ctl: could not start server
Examine the log output.""",
        'LOG: unrecognized configuration parameter "shared_bufers" in file "a.conf"',
    ),
    "postgresql access rules": (
        """2027-01-04 05:45:07.872 UTC [952] LOG:  listening on IPv6 address "::", port 5432
2027-01-04 05:45:07.872 UTC [952] LOG:  invalid authentication method "scram-sha256"
2027-01-04 05:45:07.872 UTC [952] CONTEXT:  line 106 of configuration file "pg_hba.conf"
2027-01-04 05:45:07.872 UTC [952] FATAL:  could not load pg_hba.conf""",
        'LOG: invalid authentication method "scram-sha256" (line 106 of configuration file "pg_hba.conf")',
    ),
    "located warning": (
        'WARNING: it is deprecated\nCONTEXT: line 3 of configuration file "a.conf"\nFATAL: it is locked',
        "FATAL: it is locked",
    ),
    "nginx": (
        """2027/01/04 05:00:01 [emerg] 97#97: unknown directive "lisen" in /etc/nginx/nginx.conf:84
nginx: configuration file /etc/nginx/nginx.conf test failed""",
        '[emerg] unknown directive "lisen" in /etc/nginx/nginx.conf:84',
    ),
    "redis settings": (
        """*** FATAL CONFIG FILE ERROR (Redis 7.0.15) ***
Reading the configuration file, at line 2277
>>> 'maxmemry 1g'
Bad directive or wrong number of arguments""",
        (
            "FATAL CONFIG FILE ERROR (Redis 7.0.15): Reading the configuration file, at line 2277; "
            "'maxmemry 1g'; Bad directive or wrong number of arguments"
        ),
    ),
    "redis port": (
        """311:M 04 Jan 2027 05:00:01.500 # WARNING Memory overcommit must be enabled! A save could fail.
311:M 04 Jan 2027 05:00:01.501 # Warning: Could not create socket 127.0.0.1:6379: bind: Address already in use
311:M 04 Jan 2027 05:00:01.501 # Failed listening on port 6379 (TCP), aborting.""",
        "Failed listening on port 6379 (TCP), aborting.",
    ),
    "mariadb": (
        """2027-01-04  5:00:01 0 [Warning] Could not increase number of max_open_files to more than 1024
2027-01-04  5:00:01 0 [Note] InnoDB: Completed initialization of buffer pool
2027-01-04  5:00:02 0 [ERROR] /usr/sbin/mariadbd: unknown variable 'max_conections=3'
2027-01-04  5:00:02 0 [ERROR] Aborting""",
        "[ERROR] /usr/sbin/mariadbd: unknown variable 'max_conections=3'",
    ),
    "apache": (
        """AH00558: apache2: Could not reliably determine the server's fully qualified domain name
AH00526: Syntax error on line 226 of /etc/apache2/apache2.conf:
Invalid command 'Lisen', perhaps misspelled
Action 'start' failed.
The Apache error log may have more information.""",
        (
            "AH00526: Syntax error on line 226 of /etc/apache2/apache2.conf: "
            "Invalid command 'Lisen', perhaps misspelled"
        ),
    ),
    "gunicorn": (
        """[2027-01-04 05:00:01 +0000] [55] [INFO] Booting worker with pid: 55
[2027-01-04 05:00:01 +0000] [55] [ERROR] Exception in worker process
Traceback (most recent call last):
  File "/srv/app/app.py", line 1, in <module>
    raise KeyError("cannot")
KeyError: 'cannot'

During handling of the above exception, another exception occurred:

Traceback (most recent call last):
  File "/srv/app/app.py", line 3, in <module>
    import flsk
ModuleNotFoundError: No module named 'flsk'
[2027-01-04 05:00:01 +0000] [55] [INFO] Worker exiting (pid: 55)
Traceback (most recent call last):
  File "/usr/bin/gunicorn", line 33, in <module>
gunicorn.errors.HaltServer: <HaltServer 'Worker failed to boot.' 3>""",
        "ModuleNotFoundError: No module named 'flsk'",
    ),
    "haproxy": (
        """[NOTICE]   (402) : haproxy version is 2.6.12-1
[ALERT]    (402) : config : parsing [/etc/haproxy/haproxy.cfg:35]: unknown keyword 'bnd'
[ALERT]    (402) : config : Fatal errors found in configuration.""",
        "[ALERT] config : parsing [/etc/haproxy/haproxy.cfg:35]: unknown keyword 'bnd'",
    ),
    "java": (
        """04-Jan-2027 05:00:01.100 WARNING [main] A cache is unavailable
java.io.IOException: handled
\tat Cache.open(Cache.java:3)
Exception in thread "main" java.lang.IllegalStateException: startup
\tat App.main(App.java:9)
Caused by: java.net.UnknownHostException: db.example
\t... 1 more""",
        "java.net.UnknownHostException: db.example",
    ),
    "script": ("starting\ncannot reach the licence server\ncleaning up", "cannot reach the licence server"),
    "json records": (
        """{"level":"info","ts":1.5,"msg":"cannot raise the limit: permission denied"}
{"level":"fatal","ts":1.6,"msg":"loading config","error":"no key \\"a\\""}""",
        'FATAL: loading config: no key "a"',
    ),
    "nested json": (
        '{"t":{"$date":"2027-01-04"},"s":"E","msg":"terminating","attr":{"error":"the journal is locked"}}',
        "ERROR: terminating: the journal is locked",
    ),
    "html": ("ERROR: got <html><title>502 Bad Gateway</title></html>", "ERROR: got 502 Bad Gateway"),
    "colours": (
        "\x1b[32mINFO\x1b[0m cannot find a plugin\n\x1b[2J\x1b[1;31mERROR\x1b[0m the database is locked",
        "ERROR the database is locked",
    ),
    "truncated file": ("\0" * 3_000 + "ERROR: it is locked", "ERROR: it is locked"),
    "progress": ("10%\r50%\rERROR: it is locked\r", "ERROR: it is locked"),
    "japanese": (
        "起動しています\n警告: 接続に失敗\n設定を読み込めません\n終了します",
        "設定を読み込めません",
    ),
    "japanese reason": (
        "LOG:  bindできませんでした: アドレスは既に使用中です\nFATAL:  ソケットを作成できませんでした",
        "LOG: bindできませんでした: アドレスは既に使用中です",
    ),
    "rust": ("thread 'main' panicked at a.rs:4:\nno key db", "thread 'main' panicked at a.rs:4: no key db"),
    "summary": ("14 tables checked, 0 failed\nno error was found", ""),
    "no error": ("starting\nWARNING: could not read the cache\nready", ""),
}


@pytest.mark.parametrize("name", STARTS)
def test_decisive_line_of_failed_start(name: str) -> None:
    output, expected = STARTS[name]
    assert find_decisive_line(output.split("\n")) == expected


def test_errors_that_application_has_survived_do_not_explain_crash() -> None:
    lines = [
        "ERROR: a request has failed",
        *["LOG: checkpoint complete"] * 5,
        '2027-01-04 05:00:01.123 UTC [9] shop@shop FATAL:  password authentication failed for user "shop"',
        "LOG: could not receive data from client: Connection reset by peer",
    ]
    assert find_decisive_line(lines, is_start=False) == ""
    assert find_decisive_line([*lines, "PANIC: broken"], is_start=False) == "PANIC: broken"


@pytest.mark.parametrize(
    "prefix",
    [
        "2027-01-04T05:00:01.123456Z ",
        "2027-01-04 14:00:01.123 JST [812] ",
        "[2027-01-04 05:00:01 +0000] [55] ",
        "[Mon Jan 04 05:00:01.123456 2027] ",
        "311:M 04 Jan 2027 05:00:01.500 # ",
        "04-Jan-2027 05:00:01.100 ",
        "Jan  4 05:00:01 ",
        "1798952401: ",
        "2027-01-04 05:00:01: ",
    ],
)
def test_timestamp_and_pid_are_removed(prefix: str) -> None:
    assert strip_prefix(f"{prefix}FATAL: port 80 at 12:00:00") == "FATAL: port 80 at 12:00:00"


def test_reason_begins_with_decisive_line_unless_it_shows_that_early() -> None:
    assert lead_with("no table", "no table; bye") == "no table; bye"
    assert lead_with("no table", "bye") == "no table (bye)"
    assert lead_with("", "bye") == "bye"


def test_shuffled_and_truncated_output_yields_one_line() -> None:
    random = Random(1)
    known = [line for output, _ in STARTS.values() for line in output.split("\n")]
    for _ in range(200):
        lines = [line[: random.choice([1, 30, 200])] for line in random.choices(known, k=random.randrange(9))]
        found = find_decisive_line(lines, is_start=random.random() < 0.5)
        assert "\n" not in found
        assert len(found) <= sum(map(len, lines)) + 2 * len(lines)
