package guest

import (
	"cmp"
	"fmt"

	"vmctl/node/pool"
	"vmctl/node/state"
	"vmctl/vm/specs"
)

// spaceMargin is the free space below which guests leave a pool. It is half of what raises the alarm disk-low.
func spaceMargin(s pool.Status) int64 { return min(s.Total/40, 5<<30) }

// isNearlyFull excludes a pool that is too full for a guest to keep running through a migration.
func isNearlyFull(s pool.Status) bool {
	return s.Problem == "" && s.Free < spaceMargin(s) && s.Free > spaceMargin(s)/100
}

// hasMuchMoreRoom leaves a wide gap to isNearlyFull, so that a guest does not move back and forth.
func hasMuchMoreRoom(theirs, ours pool.Status) bool {
	return theirs.Problem == "" && theirs.Free > 4*max(spaceMargin(theirs), min(ours.Free, spaceMargin(ours)))
}

func canGrow(d specs.Disk) bool { return !d.Preallocate && !d.IsFirmwareOrTPM() }

// PoolToAvoid returns a nearly full pool of a host in which a disk of the guest could grow, or "". Any node may ask, so it
// considers the pools of both copies.
func PoolToAvoid(spec specs.Spec, pools pool.Statuses) string {
	for _, d := range spec.LocalDisks() {
		for _, name := range []string{d.Pool, cmp.Or(d.ReplicaPool, d.Pool)} {
			status, _ := pools.FindForReplica(name)
			if canGrow(d) && status.Free < spaceMargin(status) {
				return status.Name
			}
		}
	}
	return ""
}

// SpaceAdvisor compares the free space for a guest's disks on this node and on another.
type SpaceAdvisor struct {
	guest *state.Guest
	pools *pool.Manager
	peers partnerInfo
}

// PoolToLeave returns a nearly full pool in which a disk of the guest can grow, if its partner has much more room for all its
// disks. Otherwise it returns "".
func (sa *SpaceAdvisor) PoolToLeave() (name string) {
	g := sa.guest
	for _, d := range g.Spec().LocalDisks() {
		poolName := sa.pools.Of(g.DiskFile(d).Path)
		ours, _ := sa.pools.Statuses().Find(poolName)
		theirs, _ := sa.peers.Info(sa.peers.PartnerOf(g.ID)).Pools.FindForReplica(d.PoolForCopy(poolName))
		if !hasMuchMoreRoom(theirs, ours) {
			return ""
		}

		if poolName != "" && canGrow(d) && isNearlyFull(ours) {
			name = poolName
		}
	}
	return name
}

// checkKeepsRoomOn fails if the guest would leave the node again for lack of space. Free space swings, so a return
// needs as much room as any destination.
func (sa *SpaceAdvisor) checkKeepsRoomOn(node string) error {
	for _, d := range sa.guest.Spec().LocalDisks() {
		poolName := sa.pools.Of(sa.guest.DiskFile(d).Path)
		ours, _ := sa.pools.Statuses().Find(poolName)
		theirs, _ := sa.peers.Info(node).Pools.FindForReplica(d.PoolForCopy(poolName))
		if canGrow(d) && theirs.Free < 4*spaceMargin(theirs) && hasMuchMoreRoom(ours, theirs) {
			return fmt.Errorf("pool %s of node %s is nearly full", theirs.Name, node)
		}
	}
	return nil
}
