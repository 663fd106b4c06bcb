package guests_test

import (
	"errors"
	"reflect"
	"strings"
	"testing"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/protocol"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

func TestChangeRefusals(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.Spec("db", specs.ProtectNone))
		web := agenttest.Spec("web", specs.ProtectNone)
		web.Recovery.After = []string{"db"}
		n.MustCreate(web)
		before := n.Show("db").Spec
		for change, says := range map[string]string{
			"name: other": "cannot change", "disks: [{size: 1M}]": "vm disk",
			"recovery: {after: [web]}": "db after web after db", "recovery: {home: c}": `"c"`,
		} {
			n.WantRefusal(n.Set("db", "cpus: 2\n"+change, true), api.Usage, says)
		}
		if after := n.Show("db").Spec; !reflect.DeepEqual(after, before) {
			t.Errorf("a refused change was partly applied: %+v", after)
		}
	})
}

// TestChangeOfRunningGuest checks that policies change at any time, and hardware that cannot be
// hot-plugged only while the guest is stopped.
func TestChangeOfRunningGuest(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		id := n.MustRun(agenttest.Spec("web", specs.ProtectNone))
		n.Must(n.Set("web", "recovery: {priority: 5}", false))
		n.WantRefusal(n.Set("web", "cpus: 2", true), api.Conflict, "vm stop web")
		n.Must(n.Do("web", api.Stop))
		n.Must(n.Set("web", "cpus: 2", false))
		if spec := n.Guests.Get(id).Spec(); spec.CPUs != 2 || spec.Recovery.Priority != 5 {
			t.Errorf("the guest has %d CPUs and priority %d", spec.CPUs, spec.Recovery.Priority)
		}
	})
}

// TestProtectionReachesPeer checks that the lease protocol, which decides on failovers, gets the
// level that the user sees.
func TestProtectionReachesPeer(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		id := n.MustCreate(agenttest.Spec("web", specs.ProtectNone))
		for _, level := range []string{specs.ProtectRestart, specs.ProtectNone} {
			n.Must(n.Set("web", "protection: {level: "+level+"}", false))
			shown := n.Show("web").Protection.Level
			if _, record := n.Peer.LeaseRecord(id); shown != level || record.Level != ha.ProtectionLevel(level) {
				t.Errorf("set %s: the user sees %s, and the peer has %s", level, shown, record.Level)
			}
		}
	})
}

func TestProtectionNeedsFailoverCapacity(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustRun(agenttest.LargeSpec("web", specs.ProtectNone))
		n.AddPeerGuest(agenttest.LargeSpec("db", specs.ProtectNone))
		n.WantRefusal(n.Set("web", "protection: {level: restart}", false), api.Unsafe, "--force")
		if level := n.Show("web").Protection.Level; level != specs.ProtectNone {
			t.Errorf("a refused change has set protection %s", level)
		}
	})
}

func TestPreviewRefusesWhatThePeerLacks(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.Spec("till", specs.ProtectResume))
		older := n.PeerInfo()
		older.Protocol = protocol.Oldest
		n.SetPeerInfo(older)
		n.Must(errorOf(n.Creator.Preview(t.Context(), "till", []byte("{}"))))
		n.WantRefusal(errorOf(n.Creator.Preview(t.Context(), "till", []byte("no_udp_offloads: true"))), api.Usage, "does not know no_udp_offloads")
		spec := []byte("name: new\nno_udp_offloads: true\nprotection: {level: resume}")
		n.WantRefusal(errorOf(n.Creator.Preview(t.Context(), "new", spec)), api.Usage, "does not know no_udp_offloads")
	})
}

func TestPreviewReportsWhatBlocksAStart(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustRun(agenttest.Spec("till", specs.ProtectNone))
		blocker := func() string {
			preview, err := n.Creator.Preview(t.Context(), "till", []byte("memory: 96M"))
			n.Must(err)
			return preview.RestartBlocker(true)
		}
		if why := blocker(); why != "" {
			t.Errorf("on a healthy host: %q", why)
		}
		n.SetMissingPrerequisite(errors.New("no such bridge"))
		if why := blocker(); !strings.Contains(why, "no such bridge") {
			t.Errorf("without a prerequisite: %q", why)
		}
		n.SetMissingPrerequisite(nil)
		n.Must(n.Self.Update(func(r *cluster.LocalNodeRecord) { r.Maintenance = true }))
		if why := blocker(); !strings.Contains(why, "maintenance off") {
			t.Errorf("in maintenance: %q", why)
		}
		if preview, err := n.Creator.Preview(t.Context(), "new", []byte("name: new")); err != nil || !strings.Contains(preview.CannotCreate, "in maintenance") {
			t.Errorf("a new guest in maintenance: %q, %v", preview.CannotCreate, err)
		}
	})
}

// An instant restore ends by giving the guest the protection of its backup, which would undo these changes.
func TestChangeDuringAnInstantRestore(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		n.MustCreate(agenttest.Spec("db", specs.ProtectNone))
		n.Must(n.Guests.List()[0].UpdateRecord(func(r *records.Guest) {
			r.InstantRestore = &records.InstantRestore{
				Target: "nas", Protection: specs.Protection{Level: specs.ProtectResume}, OnCrash: specs.OnCrashResumeCheckpoint,
			}
		}))
		for _, change := range []string{"protection: {level: none}", "protection: {interval_seconds: 3}", "restart: {on_crash: snapshot}"} {
			n.WantRefusal(n.Set("db", change, false), api.Conflict, "still being streamed")
		}
		n.Must(n.Set("db", "recovery: {priority: 5}", false))
	})
}
