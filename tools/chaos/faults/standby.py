"""Faults of the standby, which must not interrupt the voters. See checkers/liveness.py."""

from checkers.liveness import UNDISTURBED_PAUSE_S_MAX
from faults import partition, process

# Each fault lasts longer than the permitted pause, so voters that wait for the standby fail the
# check.
DURATION_RANGE_S = (UNDISTURBED_PAUSE_S_MAX + 2, UNDISTURBED_PAUSE_S_MAX + 6)


class KillStandby(process.KillFollower):
    name = "kill-standby"
    description = "kill -9 of the standby, started again after a while"
    duration_range_s = DURATION_RANGE_S
    target = "standby"


class PauseStandby(process.PauseFollower):
    name = "pause-standby"
    description = "SIGSTOP of the standby, then SIGCONT"
    duration_range_s = DURATION_RANGE_S
    target = "standby"


class PartitionStandby(partition.PartitionFollower):
    name = "partition-standby"
    description = "the standby is cut off from the voters, both ways"
    duration_range_s = DURATION_RANGE_S
    target = "standby"


class WipeStandby(process.Wipe):
    name = "wipe-standby"
    description = "the standby is killed, loses all its data and rejoins as a standby"
    duration_range_s = DURATION_RANGE_S
    target = "standby"
