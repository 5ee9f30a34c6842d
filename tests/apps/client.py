"""The application's client, which remembers every write that the server has acknowledged."""

from itertools import count

from tests.apps.catalogue import Application
from tests.apps.site import ADDRESSES, WITNESS, Site, eventually

REQUEST_TIMEOUT_S = 40


class Client:
    """A client on the witness. It uses the virtual IP address while the application is protected."""

    def __init__(self, site: Site, application: Application, virtual_ip: str) -> None:
        self._site = site
        self._application = application
        self._virtual_ip = virtual_ip
        self._values = (f"value{number}x" for number in count(1))
        self._acknowledged = list[str]()
        self.is_protected = False
        self.failure = ""  # The reason why `is_served_by` has last returned False.

    def is_served_by(self, node: str, timeout_s: float) -> bool:
        """Return whether the node serves all earlier writes and accepts a new one within the timeout."""
        self.failure = f"{node} does not have the address"

        def succeeds() -> bool:
            if self.is_protected and self._site.address_holder(self._virtual_ip) != node:
                return False
            host = self._virtual_ip if self.is_protected else ADDRESSES[node]
            # The second read may precede the delivery of a queued write, such as a mail.
            return self._reads(host) and self._writes(host) and eventually(lambda: self._reads(host), 10)

        return eventually(succeeds, timeout_s, 2)

    def _reads(self, host: str) -> bool:
        if not self._acknowledged:
            return True
        result = self._site.run(WITNESS, f"HOST={host}; {self._application.read}", REQUEST_TIMEOUT_S)
        missing = [value for value in self._acknowledged if value not in result.output]
        if result.code or missing:
            self.failure = f"the read lacks {len(missing)} of {len(self._acknowledged)} values"
            self.failure += f": {result.output[-200:]}" if result.code else ""
        return not (result.code or missing)

    def _writes(self, host: str) -> bool:
        value = next(self._values)
        script = f"HOST={host} VALUE={value}; {self._application.write}"
        result = self._site.run(WITNESS, script, REQUEST_TIMEOUT_S)
        if result.code:
            self.failure = f"the write fails: {result.output[-200:]}"
        else:
            self._acknowledged.append(value)
        return not result.code
