package protocol

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"vmctl/vm/specs"
)

// unannouncedFields lists the fields that CountSettings does not count: those that every release knows, and
// those that a node may ignore without giving the guest other hardware.
const unannouncedFields = `
	name uuid cpus memory machine cpu accel kernel initrd append display secure_boot isolation autostart standby pvpanic rng guest_agent
	disks.name disks.size disks.format disks.image disks.path disks.preallocate disks.removable disks.volume
	nics.type nics.bridge nics.tap nics.mac nics.forward nics.removable
	protection.level protection.interval_seconds protection.resync_rate protection.hot_set protection.latency_seconds
	protection.max_slowdown protection.degraded protection.fast_failover
	restart.policy restart.attempts restart.window_seconds restart.backoff_seconds restart.on_crash restart.silence_seconds restart.stop_timeout_seconds
	recovery.action recovery.priority recovery.after recovery.attempts recovery.backoff_seconds recovery.failback
	recovery.settle_seconds recovery.home recovery.pinned recovery.apart_from`

// setEachField gives one field below v after the other a value, and calls visit while only that field has one.
func setEachField(v reflect.Value, path string, visit func(path string)) {
	defer v.SetZero()
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			name, _, _ := strings.Cut(v.Type().Field(i).Tag.Get("msgpack"), ",")
			setEachField(v.Field(i), strings.TrimPrefix(path+"."+name, "."), visit)
		}
		return
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		setEachField(v.Elem(), path, visit)
		return
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		setEachField(v.Index(0), path, visit)
		return
	case reflect.Map:
		v.Set(reflect.ValueOf(map[string]string{"x": "x"}))
	case reflect.String:
		v.SetString("x")
	case reflect.Bool:
		v.SetBool(true)
	default:
		v.Set(reflect.ValueOf(1).Convert(v.Type()))
	}
	visit(path)
}

// TestNewFieldsAreAnnounced checks that a new field cannot reach a node that would silently ignore it.
func TestNewFieldsAreAnnounced(t *testing.T) {
	var s specs.Spec
	setEachField(reflect.ValueOf(&s).Elem(), "", func(path string) {
		isAnnounced := CountSettings(s) > 0
		if isListed := slices.Contains(strings.Fields(unannouncedFields), path); isAnnounced == isListed {
			t.Errorf("the field %s needs an entry in newerSettings, or in unannouncedFields if a node may ignore it, but not in both", path)
		}
	})
}

func TestCheckSpec(t *testing.T) {
	plain, newer := specs.Spec{Locked: true}, specs.Spec{NoUDPOffloads: true}
	if NeededBy(plain) != Oldest || NeededBy(newer) != Current {
		t.Errorf("the specs need the protocols %d and %d", NeededBy(plain), NeededBy(newer))
	}

	for _, test := range []struct {
		speaks Number
		spec   specs.Spec
		want   string
	}{
		{Unknown, newer, "<nil>"},
		{Current + 1, newer, "<nil>"},
		{Current, newer, "<nil>"},
		{Oldest, plain, "<nil>"},
		{Oldest, newer, "node b runs vmctl 0.5.0, which does not know no_udp_offloads"},
		{Oldest - 1, plain, "node b runs vmctl 0.4.0 or older, and is refused: install the package of 0.5.0"},
	} {
		got := fmt.Sprint(test.speaks.CheckSpec("node b", test.spec))
		if !strings.HasPrefix(got, test.want) {
			t.Errorf("protocol %d: got %q, want %q", test.speaks, got, test.want)
		}
	}
}

func TestPeersThatStateNoProtocol(t *testing.T) {
	for name, test := range map[string]struct{ got, want Number }{
		"a handshake with a lineage": {OfHandshake(Unknown, true), 5},
		"one without":                {OfHandshake(Unknown, false), 3},
		"one that states it":         {OfHandshake(7, false), 7},
		"a join with pins":           {OfJoin(Unknown, OwnJoinFlags), 5},
		"one without pins":           {OfJoin(Unknown, JoinFlags{}), 3},
		"a node with locks":          {OfNode(Unknown, OwnNodeFlags), 5},
		"one without locks":          {OfNode(Unknown, NodeFlags{SpecFields: []string{"labels"}}), 4},
	} {
		if test.got != test.want {
			t.Errorf("%s has protocol %d, want %d", name, test.got, test.want)
		}
	}
}
