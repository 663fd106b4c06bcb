package membership_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/vmihailenco/msgpack/v5"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/cluster"
	"vmctl/node/records"
	"vmctl/node/service/agenttest"
	"vmctl/node/service/membership"
	"vmctl/node/task"
	"vmctl/vm/hostdev"
	"vmctl/vm/specs"
)

// wantAlarm checks that an alarm has all the given parts after a few seconds, or is inactive if there are none.
func wantAlarm(n *agenttest.Agent, kind string, parts ...string) {
	n.T.Helper()
	<-time.After(3 * time.Second)
	synctest.Wait()
	text := ""
	for _, alarm := range n.Alarms.List() {
		if alarm.Kind == kind {
			text = alarm.Text
		}
	}
	for _, part := range parts {
		if !strings.Contains(text, part) {
			n.T.Errorf("the alarm %s lacks %q: %s", kind, part, text)
		}
	}
	if len(parts) == 0 && text != "" {
		n.T.Errorf("the alarm %s is active: %s", kind, text)
	}
}

func TestTwinNamesRaiseAnAlarm(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		defer task.Start(t.Context(), (&membership.Conflicts{Base: n.Base}).Run)()
		var ours, theirs string
		n.WhileApart(func() {
			ours = n.MustCreate(agenttest.Spec("till", specs.ProtectNone))
			wantAlarm(n, "name-conflict")
			theirs = n.Peer.MustCreate(agenttest.Spec("till", specs.ProtectNone))
		})
		wantAlarm(n, "name-conflict", ours+" on node a", theirs+" on node b", "vmctl vm rename")
		n.Must(errorOf(n.Editor.Rename(t.Context(), ours, "door")))
		wantAlarm(n, "name-conflict")
	})
}

func TestResolveSettingConflict(t *testing.T) {
	agenttest.WithPair(t, func(t *testing.T, n *agenttest.Agent) {
		conflicts := &membership.Conflicts{Base: n.Base}
		defer task.Start(t.Context(), conflicts.Run)()
		device := func(location string) *records.HostDevice {
			return &records.HostDevice{Type: hostdev.USB, On: map[string]string{"a": location}}
		}
		mapOnPeer := func(name, location string) {
			value, err := msgpack.Marshal(device(location))
			n.Must(err)
			setting := records.Setting{}.Next(records.Author{Node: "b", Writer: "b"}, value, time.Now().AddDate(9, 0, 0))
			n.MergeFromPeer(cluster.SyncMessage{Settings: map[string]records.Setting{"device/" + name: setting}})
		}
		resolve := func(setting, keep string) error {
			return errorOf(conflicts.Resolve(t.Context(), api.Resolution{Setting: setting, Keep: keep}))
		}
		n.Must(n.Devices.Mappings().Set("scale", device("usb:1111:1111")))
		n.WantRefusal(n.Devices.Mappings().Replace("scale", records.HostDevice{}, device("usb:3333:3333")), api.Conflict, "at the same time")
		n.WantRefusal(resolve("device/scale", ""), api.NotFound, "no such setting has a conflict")
		mapOnPeer("scale", "usb:2222:2222")
		wantAlarm(n, "setting-conflict", "a=usb:1111:1111 from a is in force", "a=usb:2222:2222 from b", "vmctl cluster resolve device/scale")
		n.WantRefusal(resolve("device/scale", "c"), api.Usage, "none of its versions")
		n.Must(resolve("device/scale", "b"))
		wantAlarm(n, "setting-conflict")

		mapOnPeer("printer", "usb:2222:2222")
		wantAlarm(n, "setting-conflict", "the devices printer and scale have the same hardware", "vmctl device rm")
	})
}

// TestUndoneSettingIsRestored replaces the lease core's configuration as a concurrent change would.
func TestUndoneSettingIsRestored(t *testing.T) {
	agenttest.WithNode(t, func(t *testing.T, n *agenttest.Agent) {
		defer task.Start(t.Context(), n.Tiebreaker.ApplySettings)()
		n.Must(errorOf(n.Membership.Init(t.Context(), "shop")))
		n.Must(errorOf(n.Tiebreaker.SetLease(t.Context(), api.LeaseChange{Seconds: 5})))
		n.ConfigureCluster(func(c *ha.ClusterConfig) { c.Lease = 0 })
		<-time.After(3 * time.Second)
		if lease := n.LeaseStatus().Cluster.Lease; lease != 5*time.Second || len(n.Logged("setting-merged")) != 1 {
			t.Errorf("the lease is %v, with the events %q", lease, n.Logged("setting-merged"))
		}
	})
}
