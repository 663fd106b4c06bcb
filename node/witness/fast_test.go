package witness

import (
	"testing"

	"vmctl/ha"
)

func TestGatedLastsUntilARestart(t *testing.T) {
	dir := t.TempDir()
	addr, stop := start(t, dir)
	shop := newCluster(t, "shop", "a")
	if err := enrol(shop, addr, readToken(t, dir)); err != nil {
		t.Fatal(err)
	}
	record := ha.GuestRecord{Guest: "g", Epoch: 1, Rev: 1, Owner: "a", Standby: "b", Arbiter: witnessID(t, dir), Run: true, Level: ha.LevelFT, Gated: true}
	if ack := dial(t, shop, addr, dir).heartbeat(t, record); !ack.FastFailover || !ack.Grants[0].Gated {
		t.Errorf("the gated record got %+v", ack)
	}
	ask := ha.FailoverPreVote{Guest: "g", Epoch: 2, Fast: true}
	if reply := dial(t, joinNode(t, shop, "b"), addr, dir).ask(t, ask); !reply.Fast || !reply.Record.Gated {
		t.Errorf("the fast pre-vote got %+v", reply)
	}
	stop()
	addr, _ = start(t, dir)
	if reply := dial(t, joinNode(t, shop, "b"), addr, dir).ask(t, ask); reply.Would || reply.Verdict != ha.NoFastFailover {
		t.Errorf("after a restart, the fast pre-vote got %+v", reply)
	}
}
