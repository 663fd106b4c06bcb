package registry

import (
	"testing"

	"vmctl/node/records"
)

type leftCluster struct{ Membership }

func (leftCluster) Roster() *records.Roster { return nil }

func TestNoMemberHasMovedAfterALeave(t *testing.T) {
	r := &Registry{}
	r.Cluster = leftCluster{}
	if r.HasMovedMember(t.Context(), func(string) string { return "" }) {
		t.Error("a member has moved")
	}
}
