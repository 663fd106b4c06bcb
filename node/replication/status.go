package replication

import (
	"fmt"
	"time"

	"vmctl/node/replication/mirror"
	"vmctl/node/state"
)

// PeerReplicaStatus is the state of the partner's replica, as the primary knows it.
type PeerReplicaStatus struct {
	State            state.ReplicationPhase
	Reason           string       // explains State
	IsBootable       bool         // the disks are in sync, and a failover would boot the guest
	Disks            mirror.State // zero if the guest is not being replicated
	Progress         float64      // resync progress, 0 to 1
	RemainingSeconds float64      // estimated time left for the resync; 0 if unknown
}

// ReplicaStatus returns the status of the partner's replica. A synced replica is reported as
// connecting while the partner is unreachable, because its real state is unknown.
func ReplicaStatus(guestState state.State, peerReachable bool) PeerReplicaStatus {
	status := PeerReplicaStatus{State: guestState.ReplicationPhase(), Reason: guestState.ReplicationPhaseReason()}
	if guestState.ReplicationPhase() == state.Synced && !peerReachable {
		status.State, status.Reason = state.Connecting, guestState.DescribePartner()+" is unreachable"
	}
	if guestState.Protector() == nil {
		return status
	}
	status.Disks = guestState.Protector().MirrorState()
	status.IsBootable = status.State == state.Resync && peerReachable && guestState.IsReplicaInSyncConfirmed() &&
		guestState.Record().Spec.Protection.ResumesOnFailover()
	if guestState.ReplicationPhase() == state.Resync && status.Disks.Phase != mirror.Detached {
		status.Progress, status.RemainingSeconds = status.Disks.ResyncProgress(), status.Disks.ResyncTimeLeft(time.Now()).Seconds()
	}
	return status
}

// resyncText summarizes a completed resync for the event log.
func resyncText(s mirror.State) string {
	because := ""
	if s.FullResyncReason != "" {
		because = ", because " + s.FullResyncReason
	}
	switch {
	case s.Phase == mirror.Detached || s.Total == 0 && !s.Full:
		return "nothing had to be compared"
	case s.Full:
		return fmt.Sprintf("all %d bytes of its disks were compared, %d sent%s", s.Total, s.Sent, because)
	case because != "":
		return fmt.Sprintf("%d bytes were compared, %d sent%s", s.Total, s.Sent, because)
	}
	return fmt.Sprintf("%d bytes that were new or may have changed were compared, %d sent", s.Total, s.Sent)
}
