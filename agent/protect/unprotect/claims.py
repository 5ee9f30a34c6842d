"""The claims of one run of `kage unprotect` or `kage cluster destroy`.

A hierarchy that runs on another node is claimed by the command that this run starts there.
"""

from contextlib import ExitStack

from agent.api.reports.operation_record import UNPROTECT
from agent.guided.claim import Claim
from agent.guided.options import NodeOptions
from agent.moves.operations.operation_lock import Holder
from agent.protect.unprotect.records import handover_path


class Claims(ExitStack):
    """The scope at whose end all records of the run have their last state."""

    def __init__(self, options: NodeOptions, holder: Holder | None) -> None:
        super().__init__()
        self._options = options
        self._holder = holder
        self._local = dict[str, Claim]()
        self._remote = list[Claim]()

    def add_local(self, name: str) -> Claim:
        """Add a hierarchy that this node hands over. Raise StepError if another operation has it."""
        claim = self._local[name] = Claim(self._options, name, self._holder)
        claim.require_admission(UNPROTECT)
        self.enter_context(claim.ending(handover_path(self._options.state_dir, name).exists))
        return claim

    def add_remote(self, name: str) -> None:
        """Add a hierarchy that another node hands over, or is already handing over."""
        claim = Claim(self._options, name, self._holder)
        if not any(record.kind == UNPROTECT for record in claim.earlier):
            claim.require_admission(UNPROTECT)
        self._remote.append(claim)

    def begin(self) -> None:
        """Publish the records. Raise StepError if the plan for any hierarchy is stale."""
        for claim in self._remote:
            claim.require_unchanged()
        for claim in self._local.values():
            claim.begin(UNPROTECT)

    def end(self, name: str) -> None:
        """End the record of a hierarchy that has been handed over."""
        if name in self._local:
            self._local[name].end()
