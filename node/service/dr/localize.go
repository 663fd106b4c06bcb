package dr

import (
	"cmp"
	"fmt"
	"strings"

	"vmctl/node/offsite"
	"vmctl/node/service/snapshots"
	"vmctl/snapshot"
)

// localize returns a point with the spec that the guest gets at this site. name may be empty.
func (s *Service) localize(st standing, point offsite.Point, name string, extra offsite.Mapping) (_ snapshot.Snapshot, warnings, unmapped []string) {
	var mapping offsite.Mapping
	if st.source != nil {
		mapping = offsite.Mapping{Networks: st.source.Networks, Pools: st.source.Pools, DefaultPool: st.source.Pool}
	} else if st.enabled != nil {
		mapping = offsite.Mapping{Networks: st.enabled.Networks, Pools: st.enabled.Pools}
	}
	former := s.placedFormerSpec(st)
	if st.source != nil { // the mapping may have changed since
		former = nil
	}
	snap := point.Snapshot
	snap.Spec, unmapped = mapping.With(extra).Apply(snap.Spec, withoutRemapped(former, snap.Spec, extra))
	if former != nil {
		snap.Spec = st.withFormerSettings(snap.Spec, *former)
	}
	snap.Spec.Name = cmp.Or(name, snap.Spec.Name)
	snap.Spec = snapshots.WithKnownStartOrder(s.Guests, snap.Spec)
	if len(unmapped) > 0 {
		warnings = append(warnings, fmt.Sprintf("%s keeps the names of these networks, which are not mapped: %s", snap.Spec.Name, strings.Join(unmapped, ", ")))
	}
	return snap, warnings, unmapped
}
