package cluster

import (
	"testing"

	"vmctl/node/records"
	"vmctl/vm"
	"vmctl/vm/cloudinit"
)

// TestOlderPeerSpecFields checks that a peer with the previous release gets no replica of a guest
// whose spec has fields that it does not know. The peer's copy of the spec lacks those fields, and
// must not replace the complete spec after the peer is upgraded.
func TestOlderPeerSpecFields(t *testing.T) {
	spec := vm.Spec{Name: "web", CloudInit: new(cloudinit.CloudInit)}
	if err := (NodeInfo{}).CheckSupportsSpec(spec); err == nil {
		t.Error("cloud_init was accepted for a peer of the previous release")
	}
	if err := (NodeInfo{SpecFields: vm.SpecFieldsSinceRelease}).CheckSupportsSpec(spec); err != nil {
		t.Error(err)
	}
	if err := (NodeInfo{}).CheckSupportsSpec(vm.Spec{Name: "web"}); err != nil {
		t.Error(err)
	}
	ours := records.Guest{Spec: spec, Epoch: 3, Version: 7}
	theirs := ours
	theirs.Spec.CloudInit = nil
	if !ours.NewerThan(theirs) || theirs.NewerThan(ours) || ours.NewerThan(ours) {
		t.Error("at equal versions, the record with more fields does not win")
	}
	if theirs.Version++; !theirs.NewerThan(ours) {
		t.Error("the later version does not win")
	}
}
