package guest

import (
	"cmp"

	"vmctl/vm/specs"
)

// MovedPool returns the pool of this node's copy of a disk if that is none of those in its spec, as after `vm disk move`, or else "".
// A disk that is due to move counts as moved.
func (g *Guest) MovedPool(d specs.Disk) string {
	pool := cmp.Or(g.State().Record().DuePools[d.Name], g.Operations.pools.Of(g.DiskFile(d).Path))
	if pool == cmp.Or(d.Pool, specs.LocalPool) || pool == d.ReplicaPool || d.IsShared() || d.IsFirmwareOrTPM() {
		return ""
	}
	return pool
}
