package replication

import (
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/node/state"
	"vmctl/snapshot/mirror"
)

// ReplicaStatus returns the API view of the peer's replica. During a resync it includes the
// progress from 0 to 1 and, if known, the remaining time. A synced replica is shown as connecting
// while the peer is unreachable, because its real state is unknown.
func ReplicaStatus(now state.State, peerReachable bool) api.Replica {
	view := api.Replica{State: string(now.Phase), Reason: now.Reason}
	if now.Phase == state.Synced && !peerReachable {
		view.State, view.Reason = string(state.Connecting), "the peer is unreachable"
	}
	if now.Protector == nil {
		return view
	}
	disks := now.Protector.Disks()
	view.Resync, view.Verifying = resyncView(disks), now.Verifying
	if log := now.Protector.Activity(); log != nil {
		view.ActivityLog = &api.ActivityLog{HotBytes: log.Hot, LimitBytes: now.Record.Spec.Protection.HotSetLimit(), Reason: log.Reason}
	}
	if now.Phase != state.Resync || disks.Phase == mirror.Detached {
		return view
	}
	view.Progress, view.RemainingSeconds = disks.Progress(), disks.Remaining(time.Now()).Seconds()
	return view
}

// resyncView describes the running resync, or the last resync of the current connection. Without a
// connection it returns the minimum that the next resync has to copy.
func resyncView(s mirror.State) *api.Resync {
	if s.Phase == mirror.Detached {
		return &api.Resync{DirtyBytes: s.Dirty}
	}
	kind := api.ResyncPartial
	if s.Full {
		kind = api.ResyncFull
	}
	return &api.Resync{Kind: kind, TotalBytes: s.Total, ComparedBytes: s.Compared, SentBytes: s.Sent, DirtyBytes: s.Dirty,
		HoleBytes: s.Skipped, BytesPerSecond: int64(s.Rate(time.Now())), Reason: s.Reason}
}

// resyncText summarizes a completed resync for the event log.
func resyncText(s mirror.State) string {
	because := ""
	if s.Reason != "" {
		because = ", because " + s.Reason
	}
	switch {
	case s.Phase == mirror.Detached || s.Total == 0 && !s.Full:
		return "nothing had to be compared"
	case s.Full:
		return fmt.Sprintf("all %d bytes of its disks were compared, %d sent%s", s.Total, s.Sent, because)
	case because != "":
		return fmt.Sprintf("%d bytes were compared, %d sent%s", s.Total, s.Sent, because)
	}
	return fmt.Sprintf("%d bytes that changed in the meantime were compared, %d sent", s.Total, s.Sent)
}
