"""The slices of the long and exhaustive tests, each of which should take about 15 minutes.

A test belongs to the first slice with a pattern that matches the start of its id below `tests/`. In a
pattern, only `*` is special. The last slice matches every test, so a new test cannot be left out.
"""

import os
from fnmatch import fnmatchcase

from tests.lab.batches import batch_name, batches
from tests.lab.kernels import STABLE_SUITE

KILLS = 50
MARKERS = "long or exhaustive"
# These variables select all cases of the exhaustive tests.
ENVIRONMENT = {
    **dict.fromkeys(("KAGE_EDITS", "KAGE_SERVERS", "KAGE_BALANCER", "KAGE_PAGES"), "all"),
    "KAGE_REPLAY": "all",
    "KAGE_CHANGES": "50",
    "KAGE_REQUESTS_S": "150",
    "KAGE_KILLS": str(KILLS),
    "KAGE_TARGET_KILLS": "20",
}
# The tests of these modules share a fixture, but no test needs an earlier one. They can therefore be in
# different slices, and a run can resume between them.
INDEPENDENT = (
    "tests/cluster/reconfig/test_edits.py",
    "tests/lab/test_fault_injectors.py",
    "tests/lab/test_mirror_incidents.py",
    "tests/lab/test_mirrored_cluster.py",
)


def _lab(*modules: str) -> tuple[str, ...]:
    return tuple(f"lab/test_{module}.py" for module in modules)


def _slice_per_batch(name: str, module: str) -> dict[str, tuple[str, ...]]:
    return {
        f"{name}-{number}": (f"lab/test_{module}.py::*[{batch_name(batch)}]",)
        for number, batch in enumerate(batches(KILLS), 1)
    }


SLICES: dict[str, tuple[str, ...]] = {
    "edits": ("cluster/reconfig/test_edits.py",),
    "changes": ("cluster/reconfig/",),
    "forwarding": ("cluster/services/test_forwarding.py", "cluster/services/test_self_balancing.py"),
    "clusters": ("cluster/",),
    "console-fuzzing": ("console/test_request_fuzzing.py",),
    "console": ("console/",),
    "core": ("core/",),
    "kits": ("kits/",),
    "protect": ("systemd/test_protect", "systemd/test_unprotect.py"),
    "systemd": ("systemd/",),
    "terraform": ("terraform/",),
    "ansible": ("ansible/",),
    "packaging": ("packaging/",),
    "commands": ("backups/", "guided/", "protect/", "provision/"),
    "simulation": ("simulation/",),
    **_slice_per_batch("writer-cuts", "concurrent_writers"),
    **_slice_per_batch("cluster-cuts", "mirrored_cluster"),
    **_slice_per_batch("postgresql-cuts", "postgresql"),
    "postgresql": _lab("postgresql", "pgbench"),
    "guided-setup": _lab("quickstart", "protect", "sftp"),
    "stock-12": _lab("stock_debian_12"),
    "stock-13": _lab("stock_debian_13"),
    "stock-user-data": _lab("stock_user_data"),
    "handbook": _lab("handbook"),
    "wordpress": _lab("wordpress"),
    "mediawiki": _lab("mediawiki"),
    "selinux": _lab("selinux_*"),
    "twin": _lab("twin"),
    "upgrade": _lab("upgrade"),
    "upgrade-by-hand": _lab("upgrade_by_hand"),
    "cold-upgrade": _lab("cold_upgrade"),
    "node-replacement": _lab("node_replacement", "watchdog"),
    "nfs": _lab("nfs", "fileserver"),
    "gray-failures": _lab("gray_failures"),
    "stale-replicas": _lab("stale_replica", "mirrored_cluster"),
    "three-nodes": _lab("*three_node*"),
    "incidents-power": ("lab/test_mirror_incidents.py::*power_cut",),
    "incidents-resync": ("lab/test_mirror_incidents.py::*resync",),
    "incidents-other": _lab("mirror_incidents"),
    "md": _lab("array", "nbd"),
    "mirror": _lab("mirror"),
    "mirror-transport": _lab("encrypted", "mirror_async", "replication_path", "concurrent_writers"),
    "mirror-disks": _lab("mirror_disks", "mirror_convert"),
    "leftover-recording": _lab("mirror_leftover_recording"),
    "mirror-handover": _lab("mirror_handover"),
    "fine-cuts": ("lab/test_mirror_fine.py::*power_cut",),
    "fine-resyncs": ("lab/test_mirror_fine.py::*resync",),
    "fine-other": _lab("mirror_fine"),
    "mirror-udev": _lab("mirror_udev"),
    "mirror-new": _lab("mirror_new", "mirror_resume"),
    "mirror-stops": _lab("mirror_failed_stop", "mirror_hung_target"),
    "restored-volumes": _lab("mirror_restored_volumes"),
    "mirror-other": _lab("mirror_*"),
    "backups": _lab("restore", "backup_schedule"),
    "lab-other": ("lab/",),
    "other": ("",),
}
# These slices test the kernel as much as the product, so QEMU runs them on the kernel of EC2 instances.
ON_EC2_KERNEL = ("md", "mirror", "mirror-disks", "nfs", "writer-cuts-1")
# These depend on the version of md, but not on the kernel's build. All others use the newest User-Mode Linux.
ON_STABLE_UML = (
    *("fine-cuts", "fine-resyncs", "fine-other", "mirror-udev", "mirror-new", "mirror-stops"),
    *("restored-volumes", "mirror-other", "mirror-transport", "writer-cuts-2", "cluster-cuts-1"),
)


def build_environment(name: str) -> dict[str, str]:
    """Return the environment of a slice's tests. The caller's choice of guests overrides the slice's."""
    guests = {"KAGE_GUESTS": "emulated" if name in ON_EC2_KERNEL else "uml"}
    if name in ON_STABLE_UML:
        guests["KAGE_UML"] = STABLE_SUITE
    return {**guests, **os.environ, **ENVIRONMENT}


def matches(test_id: str, pattern: str) -> bool:
    """Return whether a slice's pattern matches a pytest node id."""
    return fnmatchcase(test_id.removeprefix("tests/"), pattern.replace("[", "[[]") + "*")


def may_contain(name: str, module: str) -> bool:
    """Return whether a test module, given by its path in the checkout, can have tests of a slice."""
    return any(matches(module, pattern.partition("::")[0]) for pattern in SLICES[name])


def find_slice(test_id: str) -> str:
    """Return the name of the slice that runs a test."""
    return next(
        name for name, patterns in SLICES.items() if any(matches(test_id, pattern) for pattern in patterns)
    )
