"""Tests the probes for the holder of an address, on a real link between two network namespaces."""

from ipaddress import IPv4Address, IPv6Address
from random import Random

import pytest

from agent.reconfig.addresses.survey import AddressQuery, AddressUse, survey_host
from recovery_kits.ip.announce import arp_announcement, neighbour_advertisement
from recovery_kits.ip.probe import parse_claim
from tests.kits.ip.conftest import in_namespace, network_namespace

MAC = "02:00:00:00:00:21"


@pytest.mark.slow
def test_survey_finds_the_hosts_that_answer_on_the_link() -> None:
    answered, unanswered = AddressUse(device="v0", mac=MAC), AddressUse(device="v0")
    expected = {
        "10.1.0.21/32": answered,
        "fd00:1::21/128": answered,
        "10.2.0.21/22": answered,  # Its own prefix puts this address on the link.
        "10.1.0.22/32": unanswered,
        "fd00:1::22/64": unanswered,
        "10.1.0.10/32": AddressUse(is_local=True),
        "10.3.0.21/32": AddressUse(),  # A router could answer for this address.
    }
    queries = [AddressQuery(interface, "auto") for interface in expected]
    with network_namespace() as node, network_namespace() as other:
        node.sh(f"ip link add v0 up type veth peer name v0 address {MAC} netns {other.pid}")
        node.sh("for own in 10.1.0.1/24 10.1.0.10/32 fd00:1::1/64; do ip address add $own dev v0; done")
        other.sh("ip link set v0 up; ip address add fd00:1::21/64 dev v0 nodad")
        other.sh("for net in 1 2 3; do ip address add 10.$net.0.21/24 dev v0; done")
        node.wait_for_link("UP")
        other.wait_for_link("UP")
        uses = in_namespace(node.pid, lambda: survey_host(queries, "10.1.0.1"))
        assert dict(zip(expected, uses.values(), strict=True)) == expected
        assert other.sh("ip -4 neighbor show") == ""
        node.sh("ip link set v0 down")
        (use,) = in_namespace(node.pid, lambda: survey_host(queries[:1], "10.1.0.1")).values()
        assert use == AddressUse(device="v0", error="Network is down")


@pytest.mark.parametrize("seed", range(5))
def test_only_a_complete_frame_claims_an_address(seed: int) -> None:
    random = Random(seed)
    v4, v6 = IPv4Address(random.randbytes(4)), IPv6Address(random.randbytes(16))
    frames = [(arp_announcement(bytes(6), v4), v4, 32), (neighbour_advertisement(bytes(6), v6), v6, 78)]
    for frame, address, needed in frames:
        for length in range(len(frame) + 1):
            assert parse_claim(frame[:length]) == (address if length >= needed else None)
    solicitation = bytearray(neighbour_advertisement(bytes(6), v6))
    solicitation[54] = 135
    assert parse_claim(bytes(solicitation)) is None
