"""Checks that this host's routes let the comm path of `kage init --second-path` work on its own."""

from agent.config.aws_setup import SECOND_PATH
from agent.config.model import Config
from agent.doctor.contract import DoctorOutcome, FactUnavailableError
from agent.doctor.host_network import read_host_network
from agent.doctor.zone_outages import check_source_routing
from agent.guided.conventions import is_on_aws
from agent.guided.steps import StepError
from agent.system.addresses import is_local
from agent.system.manual import page

_REPEAT = f"Then run the same command again; see {page('docs/tutorials/aws.md')}"


def require_routing(config: Config) -> None:
    """Raise StepError unless each comm path has its own interface, through which its packets leave."""
    second = next((path for path in config.paths if path.name == SECOND_PATH), None)
    node = next((node for node, address in config.paths[0].addresses.items() if is_local(address)), None)
    if second is None or node is None:
        return
    own = second.addresses[node]
    if not is_local(own):
        hint = "configure the second interface, or correct --second-path of `kage init`"
        raise StepError(f"this host does not have {own}, the second address of {node}", f"{hint}. {_REPEAT}")
    network = read_host_network(config, node)
    if isinstance(routes := network.path_routes, FactUnavailableError):
        raise StepError(routes.reason, routes.remedy)
    if len({route.device for route in routes}) == 1:
        text = f"both comm paths would use {routes[0].device}, and would fail together"
        raise StepError(text, "give --second-path of `kage init` the addresses of other interfaces")
    for verdict in check_source_routing(network):
        if verdict.outcome is not DoctorOutcome.OK:
            raise StepError(verdict.text, f"{verdict.remedy}. {_REPEAT}")
    if network.default_source == own and is_on_aws(config.text):
        raise StepError(
            f"the default route uses the interface of {own}, where the VPC drops replies from a virtual IP",
            f"delete that route, or give it a higher metric than the first interface's. {_REPEAT}",
        )
