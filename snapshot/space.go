package snapshot

import "vmctl/vm"

// growthSamples is how many of a guest's latest snapshots predict the size of its next snapshot.
const growthSamples = 3

// EstimateRepositoryGrowth estimates how many bytes a repository grows by if every guest takes one
// more snapshot. The argument lists the repository's snapshots, oldest first. Each guest's first
// snapshot is ignored, because its size does not predict that of the incremental ones.
func EstimateRepositoryGrowth(snapshots []Snapshot) (bytes int64) {
	later := map[string][]int64{}
	seen := map[string]bool{}
	for _, s := range snapshots {
		if seen[s.VM] {
			later[s.VM] = append(later[s.VM], s.AddedBytes)
		}
		seen[s.VM] = true
	}
	for _, added := range later {
		largest := int64(0)
		for _, n := range added[max(0, len(added)-growthSamples):] {
			largest = max(largest, n)
		}
		bytes += largest
	}
	return bytes
}

// IsSpaceLow reports whether the free space is below a threshold. The threshold is the larger of
// twice the expected growth and 5% of total, with the 5% capped at 10 GiB. If the space was low at
// the previous check (wasLow), the threshold is 20% higher, so that the result does not flap.
func IsSpaceLow(free, total, growth int64, wasLow bool) bool {
	threshold := max(2*growth, min(total/20, int64(10*vm.GiB)))
	if wasLow {
		threshold += threshold / 5
	}
	return free < threshold
}
