package snapshots

import (
	"reflect"
	"slices"
	"testing"

	"vmctl/node/records"
	"vmctl/snapshot"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// TestRestoreKeepsEveryNICSetting fills the fields by reflection, so that it also covers those that are added later.
func TestRestoreKeepsEveryNICSetting(t *testing.T) {
	var present specs.NIC
	for _, value := range reflect.ValueOf(&present).Elem().Fields() {
		switch value.Kind() {
		case reflect.String:
			value.SetString("now")
		case reflect.Int:
			value.SetInt(1)
		case reflect.Bool:
			value.SetBool(true)
		case reflect.Slice:
			value.Set(reflect.MakeSlice(value.Type(), 1, 1))
		case reflect.Pointer:
			value.Set(reflect.New(value.Type().Elem()))
		}
	}
	then := specs.Spec{NICs: []specs.NIC{{Type: "now", MAC: "then", Model: "then"}}}

	got, stuck := withPresentNetwork(then, specs.Spec{NICs: []specs.NIC{present}}, true)
	want := present
	want.MAC, want.Model, want.Slot, want.Removable = "then", "then", 0, false
	if !reflect.DeepEqual(got.NICs[0], want) || len(stuck) > 0 {
		t.Errorf("got %+v and %v, want %+v", got.NICs[0], stuck, want)
	}
}

func TestRestoredNICFindsItsSuccessor(t *testing.T) {
	then := specs.Spec{NICs: []specs.NIC{{MAC: "a", VLAN: 1}, {MAC: "b", VLAN: 2}, {MAC: "c", VLAN: 3}}}
	now := specs.Spec{NICs: []specs.NIC{{MAC: "B", VLAN: 20}, {MAC: "x", VLAN: 30, Slot: 3}, {MAC: "y", VLAN: 40, Slot: 4}, {MAC: "z", Slot: 5}}}

	got, _ := withPresentNetwork(then, now, true)
	want := []specs.NIC{{MAC: "a", VLAN: 40}, {MAC: "b", VLAN: 20}, {MAC: "c", VLAN: 30}}
	if !reflect.DeepEqual(got.NICs, want) {
		t.Errorf("got %+v", got.NICs)
	}

	changes := slices.Concat(describeChanges(now, got, nil), describeChanges(specs.Spec{}, got, nil))
	for _, change := range []string{"NIC a is added on user networking", "nic 1: mac becomes c (now x)", "NIC z is removed"} {
		if !slices.Contains(changes, change) {
			t.Errorf("%q is not among %q", change, changes)
		}
	}
}

func TestRestoreDoesNotBringBackAReplacedKey(t *testing.T) {
	then := specs.Spec{NICs: []specs.NIC{{MAC: "a"}}, CloudInit: &cloudinit.CloudInit{SSHKeys: []string{"stolen"}, IP: []string{"old"}, Revision: 2}}
	for _, nics := range [][]specs.NIC{{{MAC: "a"}}, {{MAC: "b"}}, {{MAC: "a"}, {MAC: "b"}}} {
		now := specs.Spec{NICs: nics, CloudInit: &cloudinit.CloudInit{SSHKeys: []string{"fresh"}, IP: []string{"new"}, Revision: 7}}
		got := restoredCloudInit(then, now, false)
		if got.SSHKeys[0] != "fresh" || got.IP[0] != "new" || got.Revision == then.CloudInit.Revision {
			t.Errorf("with the NICs %v: got %+v", nics, got)
		}
	}
}

func TestDisksWithoutIDsAreToldApartByTheirTraces(t *testing.T) {
	then := specs.Disk{Name: "data", Size: 2 * specs.MiB, Image: "/a"}
	snap := snapshot.Record{ID: "first", Spec: specs.Spec{Disks: []specs.Disk{then}}}
	history := []storedSnapshot{{Snapshot: snapshot.Snapshot{Record: snapshot.Record{ID: "diskless"}}}}

	for name, test := range map[string]struct {
		now       specs.Disk
		id        string
		ancestors []string
		leaves    bool
	}{
		"the same":             {then, "", []string{"first", "diskless"}, false},
		"grown":                {specs.Disk{Size: specs.GiB}, "", []string{"first"}, false},
		"before it grew":       {specs.Disk{Size: specs.MiB}, "", []string{"earlier"}, false},
		"added by now":         {then, "x", nil, true},
		"shrunk":               {specs.Disk{Size: specs.MiB}, "", []string{"first"}, true},
		"from another image":   {specs.Disk{Image: "/b"}, "", nil, true},
		"a user's file":        {specs.Disk{Path: "/b"}, "", nil, true},
		"absent in a snapshot": {then, "", []string{"diskless", "first"}, true},
	} {
		test.now.Name = "data"
		now := records.Guest{Spec: specs.Spec{Disks: []specs.Disk{test.now}}, DiskIDs: map[string]string{"data": test.id}, Snapshots: test.ancestors}
		if leaving := leavingDisks(now, snap, history); (len(leaving) > 0) != test.leaves {
			t.Errorf("%s: the leaving disks are %v", name, leaving)
		}
	}
}

func TestAnAttachmentIsOneChange(t *testing.T) {
	now := specs.Spec{Attachments: []specs.Attachment{{Name: "stored1", Slot: 1, Disk: "disk0"}}}
	if got := describeChanges(now, specs.Spec{}, nil); !slices.Equal(got, []string{"stored1 is detached"}) {
		t.Errorf("got %q", got)
	}
}
