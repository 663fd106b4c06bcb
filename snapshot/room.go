package snapshot

import "vmctl/vm"

// growthSamples is how many of a guest's latest snapshots predict the size of its next snapshot.
const lately = 3

// EstimateGrowth estimates how many bytes the next snapshot of every guest will add to a
// repository. all lists the repository's snapshots, oldest first. Each guest's first snapshot is
// ignored, because its size does not predict that of the incremental ones.
func Next(all []Snapshot) (bytes int64) {
	later := map[string][]int64{}
	seen := map[string]bool{}
	for _, s := range all {
		if seen[s.VM] {
			later[s.VM] = append(later[s.VM], s.Stored)
		}
		seen[s.VM] = true
	}
	for _, added := range later {
		most := int64(0)
		for _, n := range added[max(0, len(added)-lately):] {
			most = max(most, n)
		}
		bytes += most
	}
	return bytes
}

// IsSpaceLow reports whether free is less than twice the expected growth, or less than 5% of total
// (at most 10 GiB). If wasLow is set, the threshold is 20% higher so that the result does not flap.
func Short(left, total, next int64, was bool) bool {
	bound := max(2*next, min(total/20, int64(10*vm.GiB)))
	if was {
		bound += bound / 5
	}
	return left < bound
}
