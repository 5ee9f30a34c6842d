"""A protected application as its operator and its client see it."""

from tests.apps.client import Client
from tests.apps.report import Report
from tests.apps.site import OWNER, Result, Site, StepError, eventually
from tests.apps.twin.sides import Service

SERVICE_TIMEOUT_S = 180  # For an undamaged node to serve the client.
SETTLING_S = 45  # For `kage ready` to notice a repair, or a damage that only a periodic check finds.
CACHE_EXPIRY_S = 2  # For one second, a standby answers `kage ready` with its last result.


class Hierarchy:
    """The commands for one hierarchy. A method raises StepError if later steps cannot run."""

    def __init__(self, site: Site, service: Service, report: Report) -> None:
        self.site = site
        self.service = service
        self.report = report
        self.client = Client(site, service.workload.application, service.virtual_ip)
        self.address_tag = f"{service.name}-ip"
        self.baseline = Result(0, "")  # The last result of `kage ready` for an intact standby.

    def ready(self) -> Result:
        """Run `kage ready`."""
        return self.site.run(OWNER, f"kage ready {self.service.name}")

    def expect_ready(self, step: str) -> None:
        """Record a false alarm unless the standby becomes ready. One that persists counts once."""
        previous = self.baseline
        known = self.service.workload.application.known_alarm

        def is_settled() -> bool:
            self.baseline = self.ready()
            return not self.baseline.code or problems(self.baseline) == problems(previous) != []

        if not eventually(is_settled, SETTLING_S, 4):
            output = self.baseline.output
            self.report.add_false_alarm(f"after {step}: {output}", is_known=bool(known and known in output))

    def require_service(self, node: str, step: str) -> None:
        """Wait until a node serves all of the client's writes, and accepts a new one."""
        if not self.client.is_served_by(node, SERVICE_TIMEOUT_S):
            raise StepError(f"the client is not served after {step}: {self.client.failure}")

    def clear_failures(self) -> None:
        """Let the hierarchy start again on a node on which it has failed."""
        self.site.run(OWNER, f"kage recover {self.address_tag}")

    def force_to(self, node: str) -> None:
        """Start the hierarchy on an undamaged node, whatever its readiness."""
        command = f"kage start {self.service.name} --hierarchy --node {node} --force"

        def has_moved() -> bool:
            if failed := self.site.run(OWNER, command).code:
                self.clear_failures()
            return not failed

        if not eventually(has_moved, SERVICE_TIMEOUT_S, 3):
            raise StepError(f"the application does not start on the undamaged {node}")


def problems(ready: Result) -> list[str]:
    """Return the lines with which `kage ready` explains a refusal. Notes and history claim no fault."""
    lines = [line.strip() for line in ready.output.splitlines() if line.startswith("    ")]
    return [
        line for line in lines if ready.code and not (line.startswith("note:") or "served clients" in line)
    ]
