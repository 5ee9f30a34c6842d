"""A job outside the hierarchy that writes to the application's data, and a private file in that data."""

from tests.apps.site import HIERARCHY, OWNER, STANDBY, Site, StepError, eventually

_LOG, _SECRET = "/mnt/disk/outsider.log", "outsider-secret"
_JOB = f"""while sleep 0.5; do
    name=outsider-$(date +%s%N)
    setpriv --reuid "$1" --regid "$1" --clear-groups dd if=/etc/passwd of="$2/$name" conv=fsync 2>/dev/null &&
        echo $name >>{_LOG}
done
"""
_UNIT = """[Service]
ExecStart=sh /usr/local/lib/outsider {uid} {directory}
[Install]
WantedBy=multi-user.target
"""


class Outsider:
    """The job runs on the first node throughout, also while that node is a standby."""

    def __init__(self, site: Site) -> None:
        self._site, self._data = site, next(iter(site.application.data), "")
        self._directory, self._uid = "", "0"
        self._readable = set[str]()

    def start(self) -> None:
        """Create the private file on both nodes, and start the job as the owner of the data."""
        site, data = self._site, self._data
        if not data:
            return
        self._uid = site.require(OWNER, f"stat -c %u {data}")
        # Root may write to a standby's bare mount point, which lacks this subdirectory.
        self._directory = f"{data}/outsider" if self._uid == "0" else data
        for node in (OWNER, STANDBY):
            site.require(node, f"echo private >{data}/{_SECRET}")
        self._readable = self._find_readable()
        box = site.boxes[OWNER]
        box.path("/usr/local/lib/outsider").write_text(_JOB)
        unit = _UNIT.format(uid=self._uid, directory=self._directory)
        box.path("/etc/systemd/system/outsider.service").write_text(unit)
        site.require(OWNER, f"mkdir -p {self._directory}; systemctl enable --now outsider")
        if not eventually(lambda: not site.run(OWNER, f"test -s {_LOG}").code, 30):
            raise StepError("the job outside the hierarchy cannot write")

    def verify(self, step: str) -> None:
        """Raise StepError if the first node lacks a successful write, or if a node exposes another copy."""
        if not self._directory:
            return
        lookup = f'while read -r name; do test -s "{self._directory}/$name" || echo "$name"; done <{_LOG}'
        if missing := self._site.require(OWNER, lookup).split():
            raise StepError(f"{len(missing)} writes of an outside job are missing after {step}: {missing[0]}")
        if exposed := self._find_readable() - self._readable:
            raise StepError(f"the application could serve {', '.join(sorted(exposed))} after {step}")

    def _find_readable(self) -> set[str]:
        """Return the copies of the private file that the application's user, and so a client, could get."""
        uid = "65534" if self._uid == "0" else self._uid
        places = f"$(dirname {self._data}) /var/lib/kagemusha* /.kagemusha* /mnt/{HIERARCHY}"
        as_user = f"setpriv --reuid {uid} --regid {uid} --clear-groups"
        script = f"find {places} -name {_SECRET} -exec {as_user} test -r {{}} ';' -print 2>/dev/null || :"
        return {path for node in (OWNER, STANDBY) for path in self._site.require(node, script).split()}
