package cli

import (
	"testing"

	"vmctl/node/api"
)

func TestStatusListsOnlyDivergedDisksThatNeedADecision(t *testing.T) {
	for kept, isListed := range map[api.DivergedDisks]bool{
		{ReplicaComplete: true}:                  false,
		{ReplicaComplete: true, OfReplica: true}: false,
		{}:                                       true,
		{OfReplica: true}:                        true,
	} {
		findings := findingsOf(api.Status{VMs: []api.VM{{Name: "web", Kept: []api.DivergedDisks{kept}}}})
		if (len(findings) > 0) != isListed {
			t.Errorf("%+v gives %+v", kept, findings)
		}
	}
}
