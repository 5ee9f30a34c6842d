"""Maps a renamed class to the name under which the releases recorded it."""

# The recorded name by current name. Add an entry when you rename a class that occurs in a recording.
RECORDED_NAMES = {
    "AddressChecked": "Addressed",
    "ArbiterState": "ArbitrationLife",
    "CallLimits": "Limits",
    "ChallengeEcho": "Echo",
    "DurableState": "Durable",
    "ElectionState": "SeatLife",
    "HierarchyState": "HierarchyLife",
    "IsolationCheckState": "OutsideLife",
    "LeaseState": "LeaseLife",
    "OwnershipState": "OwnershipLife",
    "PathRecord": "PathLife",
    "PeerConfigDiverged": "PeerApart",
    "PeerFenceState": "FenceLife",
    "PeerState": "PeerLife",
    "PendingConfirmation": "Confirming",
    "PendingEcho": "Echo",
    "PendingKitRequest": "AskedKit",
    "PendingRelease": "Leaving",
    "PendingTakeover": "Pending",
    "PendingVoteReply": "Owed",
    "QuorumState": "QuorumLife",
    "ReachabilityReport": "Reach",
    "RecentSelfFence": "RemedyLife",
    "RejoinState": "Learning",
    "RemoveFailure": "Unremoved",
    "RemovedHierarchy": "Former",
    "ReplicaReport": "CopyReport",
    "ResourceRecord": "ResourceLife",
    "RestartRequested": "BeginningAnew",
    "RunHistory": "Past",
    "SelfFenceRecord": "Remedy",
    "SelfFenceTimersReady": "LifelineReady",
    "TrustOverride": "Trusting",
    "UnrecoveredFailure": "Trouble",
    "VoteState": "Stance",
    "VoterState": "VoterLife",
}


def released_name(cls: type) -> str:
    """Return the name that the recordings use for a class."""
    return RECORDED_NAMES.get(cls.__name__, cls.__name__)
