"""The selection of the evidence, on the output of Debian's applications."""

from random import Random

import pytest

from recovery_kits.sdk.log_lines import MAX_SHOWN_LINES, select_evidence, strip_prefix, summarize_evidence

NO_PID = "cat: /run/ledger.pid: No such file or directory"
# The output of a failed start, and the line that is quoted, which is "" if none stands out.
STARTS = {
    "postgresql": (
        """Error: /usr/lib/postgresql/15/bin/pg_ctl start -D /var/lib/postgresql/15/main exited with status 1:
2027-01-04 05:00:01.123 GMT [812] LOG:  unrecognized configuration parameter "shared_bufers" in file "a.conf"
2027-01-04 05:00:01.123 GMT [812] FATAL:  configuration file "a.conf" contains errors
pg_ctl: could not start server
Examine the log output.""",
        'FATAL: configuration file "a.conf" contains errors',
    ),
    "postgresql access rules": (
        """2027-01-04 05:45:07.872 UTC [952] LOG:  listening on IPv6 address "::", port 5432
2027-01-04 05:45:07.872 UTC [952] LOG:  invalid authentication method "scram-sha256"
2027-01-04 05:45:07.872 UTC [952] CONTEXT:  line 106 of configuration file "pg_hba.conf"
2027-01-04 05:45:07.872 UTC [952] FATAL:  could not load pg_hba.conf""",
        "FATAL: could not load pg_hba.conf",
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
            "*** FATAL CONFIG FILE ERROR (Redis 7.0.15) *** Reading the configuration file, at line 2277 "
            ">>> 'maxmemry 1g' Bad directive or wrong number of arguments"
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
        "",
    ),
    "apache": (
        """AH00558: apache2: Could not reliably determine the server's fully qualified domain name
AH00526: Syntax error on line 226 of /etc/apache2/apache2.conf:
Invalid command 'Lisen', perhaps misspelled
Action 'start' failed.
The Apache error log may have more information.""",
        "",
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
    "python task group": (
        """  + Exception Group Traceback (most recent call last):
  |   File "/srv/app/app.py", line 5, in main
  |     async with asyncio.TaskGroup() as group:
  | ExceptionGroup: unhandled errors in a TaskGroup (1 sub-exception)
  +-+---------------- 1 ----------------
    | Traceback (most recent call last):
    |   File "/srv/app/app.py", line 3, in connect
    |     url = os.environ["DB_URL"]
    | KeyError: 'DB_URL'
    +------------------------------------""",
        "KeyError: 'DB_URL'",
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
    "script": ("starting\ncannot reach the licence server\ncleaning up", ""),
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
        "",
    ),
    "japanese reason": (
        "LOG:  bindできませんでした: アドレスは既に使用中です\nFATAL:  ソケットを作成できませんでした",
        "FATAL: ソケットを作成できませんでした",
    ),
    "rust": ("thread 'main' panicked at a.rs:4:\nno key db", ""),
    "java option": (
        """Invalid maximum heap size: -Xmx2GB
Error: Could not create the Java Virtual Machine.
Error: A fatal exception has occurred. Program will exit.""",
        "",
    ),
    "harmless complaint": (
        f"{NO_PID}\nStarting\nFATAL: the journal is too old",
        "FATAL: the journal is too old",
    ),
    "harmless complaint without error": (f"{NO_PID}\nStarting\nthe journal is too old", ""),
    "survived error": ("ERROR: no metrics\n" + "INFO loading\n" * 9 + "a.conf:12: '}' expected", ""),
    "long shutdown": ("one\nno key db\nFATAL: it ends\n" + "INFO stopping\n" * 99, "FATAL: it ends"),
    "journal priority": ("starting\n<3>a.conf:12: '}' expected\nexiting", "a.conf:12: '}' expected"),
    "harmless error": ("ERROR telemetry is off; continuing\nError: db: connection refused", ""),
    "reordered streams": (f"the lock is held\n{NO_PID}", ""),
    "dos line endings": ("start.sh: 2: cd\r: not found", ""),
    "summary": ("14 tables checked, 0 failed\nno error was found", ""),
    "no error": ("starting\nWARNING: could not read the cache\nready", ""),
}
# The text that names the cause, for each start whose quotation lacks it.
CAUSES = {
    "postgresql": "shared_bufers",
    "postgresql access rules": 'invalid authentication method "scram-sha256"\nCONTEXT: line 106',
    "redis port": "Address already in use",
    "apache": "line 226 of /etc/apache2/apache2.conf:\nInvalid command 'Lisen'",
    "script": "cannot reach the licence server",
    "japanese": "設定を読み込めません",
    "japanese reason": "アドレスは既に使用中です",
    "rust": "no key db",
    "mariadb": "max_conections",
    "harmless error": "connection refused",
    "reordered streams": "the lock is held",
    "java option": "-Xmx2GB",
    "harmless complaint without error": "the journal is too old",
    "survived error": "a.conf:12",
    "long shutdown": "no key db",
    "dos line endings": "cd^M: not found",
}


@pytest.mark.parametrize("name", STARTS)
def test_evidence_of_failed_start_has_its_cause(name: str) -> None:
    output, expected = STARTS[name]
    evidence = select_evidence(output.split("\n"))
    assert evidence.quote == expected
    assert CAUSES.get(name, expected) in ("\n" if name in CAUSES else " ").join(evidence.lines)


def test_evidence_has_last_line_of_each_log_and_no_line_twice() -> None:
    journal = ["web: [emerg] no key", "see web.log"]
    assert select_evidence(journal, ["[emerg] no key", "closing"]).lines == (*journal, "closing")


def test_running_application_has_no_evidence_without_error() -> None:
    assert select_evidence(["GET / 200"], has_ended=False).lines == ()
    assert select_evidence(["GET / 200"]).lines == ("GET / 200",)


def test_errors_that_application_has_survived_do_not_explain_crash() -> None:
    lines = [
        "ERROR: a request has failed",
        *["LOG: checkpoint complete"] * 5,
        '2027-01-04 05:00:01.123 UTC [9] shop@shop FATAL:  password authentication failed for user "shop"',
        "LOG: could not receive data from client: Connection reset by peer",
    ]
    assert select_evidence(lines[:-1], is_start=False).quote == ""
    assert select_evidence([*lines, "PANIC: broken"], is_start=False).quote == "PANIC: broken"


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


def test_summary_begins_with_quotation() -> None:
    assert summarize_evidence("one\nERROR: two\nthree") == "ERROR: two; three (after: one)"
    assert summarize_evidence("bye") == ""


def test_shuffled_and_truncated_output_yields_few_lines_with_the_quotation() -> None:
    random = Random(1)
    known = [line for output, _ in STARTS.values() for line in output.split("\n")]
    for _ in range(200):
        lines = [line[: random.choice([1, 30, 200])] for line in random.choices(known, k=random.randrange(9))]
        found = select_evidence(lines, lines[::2], is_start=random.random() < 0.5)
        assert "\n" not in found.quote + found.summarize()
        assert len(set(found.lines)) == len(found.lines) <= MAX_SHOWN_LINES
        assert not found.quote or any(found.quote.startswith(line) for line in found.lines)
