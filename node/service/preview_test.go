package service

import (
	"slices"
	"testing"

	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/vm"
)

func TestPreviewRefusesWhatThePeerLacks(t *testing.T) {
	withPair(t, func(t *testing.T, n *testNode) {
		n.mustCreate(guestSpec("till", vm.ProtectResume))
		older := currentPeerInfo()
		older.SpecFields = slices.DeleteFunc(slices.Clone(older.SpecFields), func(field string) bool { return field == "labels" })
		n.syncFromPeer(cluster.SyncMessage{Node: older})
		mustSucceed(t, errorOf(n.Preview(t.Context(), "till", []byte("{}"))))
		wantRefusal(t, errorOf(n.Preview(t.Context(), "till", []byte("labels: {a: b}"))), api.Usage, "does not know labels")
		wantRefusal(t, errorOf(n.Preview(t.Context(), "new", []byte("name: new\nlabels: {a: b}\nprotection: {level: resume}"))), api.Usage, "does not know labels")
	})
}
