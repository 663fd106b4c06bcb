package snapshotstest

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/snapshot"
	"vmctl/snapshot/repository"
	"vmctl/vm"
	"vmctl/vm/cloudinit"
	"vmctl/vm/specs"
)

// FilledSpecs returns guests that together set every field of a spec. One guest cannot, because some settings exclude others.
func FilledSpecs() []specs.Spec {
	till := specs.Spec{
		Name: "till", OriginalName: "register", CPUs: 2, MaxCPUs: 3, Memory: 128 * specs.MiB, MaxMemory: 192 * specs.MiB,
		Machine: "pc-q35-7.1", CPU: "Haswell", Kernel: "/boot/kernel", Initrd: "/boot/initrd", Append: "quiet", Display: specs.DisplayVNC,
		Hotplug: new(true), Queues: 2, Standby: new(false), PVPanic: new(false), RNG: new(false), GuestAgent: new(false),
		Isolation: specs.OnLeaseExpiryKill, Autostart: true, Locked: true, Description: "at the door", Labels: map[string]string{"role": "till"},
		Disks: []specs.Disk{
			{Name: "root", Size: specs.MiB, Image: "/images/root", Preallocate: true, Removable: true, Slot: 3, Pool: "ssd", ReplicaPool: "hdd"},
			{Name: "data", Path: "/data/till.qcow2", Format: specs.FormatQcow2, Serial: "DATA1"},
		},
		NICs: []specs.NIC{
			{Bridge: "br0", MAC: "52:54:00:00:00:01", VLAN: 7, Filter: "mac", IP: []string{"192.0.2.2"}, Removable: true, Slot: 3},
			{Network: "back", MAC: "52:54:00:00:00:02", Trunk: "20+30", DHCPServer: new(false), AnyAddress: new(false)},
		},
		AllowIn: []string{"tcp:5432@192.0.2.0/24,nic=1"}, AllowOut: []string{specs.RuleNone},
		Attachments: []specs.Attachment{{Name: "old", Slot: 1, Size: specs.MiB, Store: "nas", Guest: "other", Snapshot: "ID", Disk: "root"}},
		CloudInit: &cloudinit.CloudInit{
			User: "clerk", Password: "secret", UserData: "#cloud-config\n", Revision: 3, Cloned: true,
			SSHKeys: []string{"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAI" + strings.Repeat("A", 43)},
			IP:      []string{"192.0.2.2/24", "dhcp"}, Gateway: "192.0.2.1", DNS: []string{"192.0.2.1"},
		},
		Limits: specs.Limits{CPU: 1.5, CPUWeight: 50, Memory: specs.GiB, IORead: specs.MiB, IOWrite: specs.MiB, NetRate: specs.MiB},
		Protection: specs.Protection{
			Level: specs.ProtectFT, IntervalSeconds: 2, ResyncRate: specs.MiB, HotSet: specs.GiB, LatencySeconds: 0.2, MaxSlowdown: 20,
			Degraded: specs.DegradedBlockOutput, FastFailover: true, Durable: new(true), ReplicaOn: "c", AllowUnencrypted: true,
		},
		Restart: specs.Restart{
			Policy: specs.RestartAlways, Attempts: 7, WindowSeconds: 70, BackoffSeconds: 7, OnCrash: specs.OnCrashResumeCheckpoint, SilenceSeconds: 70,
			StopTimeoutSeconds: 70,
		},
		Recovery: specs.Recovery{
			Action: specs.RecoverRestart, Priority: 7, After: []string{"db"}, Attempts: 7, BackoffSeconds: 7, Failback: specs.FailbackWhenSynced,
			SettleSeconds: 70, Home: "b", Pinned: true, ApartFrom: []string{"web"}, HostLabels: []string{"room=1"},
		},
	}

	base := specs.Spec{
		Name: "base", Template: true, OS: specs.OSWindows, Memory: 128 * specs.MiB, Vhost: new(true), Virtio: specs.VirtioLegacy,
		Protection:   specs.Protection{Level: specs.ProtectNone},
		Disks:        []specs.Disk{{Name: "root", Size: specs.MiB, Pool: "nfs", Volume: "base-root"}},
		NICs:         []specs.NIC{{Tap: "tap0"}, {Type: specs.NICUser, Forward: []string{"tcp:127.0.0.1:8080:80"}, HostAccess: new(false)}},
		CDROMs:       []specs.Drive{{Image: "/images/setup.iso", Copy: "setup.iso"}},
		GenerationID: new(true), SATATrim: new(true), NoUDPOffloads: true,
		Attachments: []specs.Attachment{{Name: "old", Slot: 1, Size: specs.MiB, Snapshot: "ID", Bus: specs.BusUSB}},
		Boot:        []string{"root"},
		CloudInit:   &cloudinit.CloudInit{NetworkConfig: "version: 2\nethernets: {}\n"},
		Devices:     []specs.Device{{Name: "scale", Type: specs.SerialDevice, Required: true}},
	}
	return []specs.Spec{till.WithDefaults(vm.Host{}), base.WithDefaults(vm.Host{})}
}

// SnapshotOf stores a snapshot with all the parts that its spec needs. Each has 1 MiB of data.
func (h *Host) SnapshotOf(about snapshot.Record) (*snapshot.Store, snapshot.Snapshot) {
	h.t.Helper()
	ctx := h.t.Context()
	local, err := h.Local.Open(ctx)
	h.Must(err)
	raw, err := repository.Open(ctx, local.Repository().CatalogingBackend(), repository.Options{})
	h.Must(err)
	w, err := raw.BeginSnapshot(ctx, nil)
	h.Must(err)

	const size = 1 << 20
	var parts []string
	if about.Spec.Kernel != "" {
		parts = []string{snapshot.KernelPartName, snapshot.InitrdPartName}
	}
	for _, d := range about.Spec.Disks {
		parts = append(parts, "disk."+d.Name)
		about.Disks = append(about.Disks, snapshot.Disk{Name: d.Name, Size: size})
	}
	for _, part := range parts {
		h.Must(w.AddStream(ctx, part, size, repository.BytesSource(RandomBytes(1, size)), nil))
	}

	about.ID = rand.Text()
	about.VM = about.Spec.UUID
	about.Name = "filled"
	about.Time = time.Now()
	record, err := json.Marshal(about)
	h.Must(err)
	committed, err := w.Commit(ctx, repository.SnapshotDescription{Guest: about.VM, Time: about.Time, More: map[string]string{"record": string(record)}})
	h.Must(err)
	snap, err := local.Get(ctx, committed.ID)
	h.Must(err)
	return local, snap
}

var (
	// bookkeeping lists the fields that are no settings: they say where content came from, and what vmctl calls it.
	bookkeeping = regexp.MustCompile(`^(OriginalName|kernel|initrd|disks\.\d+\.(image|size|volume)|cdroms\.\d+\.copy)$`)
	// ofTheSite lists the only settings that a guest may lose, because they refer to something that stays behind.
	ofTheSite = regexp.MustCompile(`^(attachments\.|devices\.\d+\.(name|required)$|cdroms\.\d+\.image$|protection\.replica_on$|` +
		`disks\.\d+\.(path|format|preallocate|pool|replica_pool)$|recovery\.(home|after\.\d+|host_labels\.\d+)$)`)
	listIndex = regexp.MustCompile(`\.\d+`)
)

// ExpectKeptOrReported fails for each field that a recreated guest has lost without a warning, or without need.
func ExpectKeptOrReported(t *testing.T, before, after specs.Spec, warnings []string) {
	t.Helper()
	now := fieldValues("", reflect.ValueOf(after))
	for field, value := range fieldValues("", reflect.ValueOf(before)) {
		switch {
		case now[field] == value || bookkeeping.MatchString(field):
		case strings.HasSuffix(field, ".pool") && value == "" && now[field] == specs.LocalPool:
		case !ofTheSite.MatchString(field):
			t.Errorf("%s of %s was %q, and is %q", field, before.Name, value, now[field])
		case !strings.Contains(strings.Join(warnings, "\n"), " "+field+" is "):
			t.Errorf("%s of %s was %q and is %q, and the warnings do not say so: %q", field, before.Name, value, now[field], warnings)
		}
	}
}

// UnsetFields returns the fields, at any depth, that none of the values sets.
func UnsetFields[T any](values ...T) []string {
	isSet := map[string]bool{}
	for _, value := range values {
		for field, text := range fieldValues("", reflect.ValueOf(value)) {
			field = listIndex.ReplaceAllString(field, "")
			isSet[field] = isSet[field] || text != ""
		}
	}

	maps.DeleteFunc(isSet, func(_ string, set bool) bool { return set })
	return slices.Sorted(maps.Keys(isSet))
}

// fieldValues returns all fields by their paths, with "" for a zero value. Unlike specs.Differences, it sees those that JSON omits.
func fieldValues(path string, value reflect.Value) map[string]string {
	values := map[string]string{}
	switch kind := value.Kind(); {
	case kind == reflect.Struct:
		for field, child := range value.Fields() {
			name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
			if name == "" || name == "-" {
				name = field.Name
			}
			maps.Copy(values, fieldValues(strings.TrimPrefix(path+"."+name, "."), child))
		}
	case kind == reflect.Slice && value.Len() > 0:
		for i := range value.Len() {
			maps.Copy(values, fieldValues(fmt.Sprint(path, ".", i), value.Index(i)))
		}
	case kind == reflect.Slice:
		return fieldValues(path+".0", reflect.Zero(value.Type().Elem()))
	case value.IsZero():
		values[path] = ""
	case kind == reflect.Pointer && value.Elem().Kind() == reflect.Struct:
		return fieldValues(path, value.Elem())
	default:
		values[path] = fmt.Sprint(reflect.Indirect(value))
	}
	return values
}
