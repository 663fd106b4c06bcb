package statetest

import (
	"context"
	"reflect"
	"strings"

	"vmctl/ha"
	"vmctl/ha/scheduler"
	"vmctl/node/records"
	"vmctl/node/replication/checkpoint"
	"vmctl/node/state"
)

// StateFields has an exported copy of private fields of state.State. It lets a test put a guest
// into any state directly, without the lease protocol, a database or QEMU.
type StateFields struct {
	Record      records.Guest
	Local       records.LocalState
	Owner       ha.NodeID
	Epoch       uint64
	Deadline    int64
	Arm         uint64
	Failover    *ha.TakeOver
	Detached    bool
	Attached    bool
	Plan        *scheduler.AttemptGuestStart
	Machine     *state.Machine
	Protector   *checkpoint.Protector
	Replica     *checkpoint.Replica
	Probed      bool
	Starting    bool
	Failure     string
	Phase       state.ReplicationPhase
	Reason      string
	MeasuringFT bool
	ImageSize   int64
	Standby     records.StandbyStatus
}

// State returns a state with the given fields.
func (f StateFields) State() (s state.State) {
	f.pair(&s, func(mirror, field reflect.Value) { field.Set(mirror) })
	return s
}

// pair calls do for each field of f and the field of s that it mirrors.
func (f *StateFields) pair(s *state.State, do func(mirror, field reflect.Value)) {
	mirrors, fields := reflect.ValueOf(f).Elem(), reflect.ValueOf(s).Elem()
	for i := range mirrors.NumField() {
		name := mirrors.Type().Field(i).Name
		field := fields.FieldByName(strings.ToLower(name[:1]) + name[1:])
		do(mirrors.Field(i), reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem())
	}
}

// StateHolder is a *state.Guest or a type that embeds one.
type StateHolder interface {
	Await(context.Context, func(*state.State) bool) error
	WakeWaiters()
}

// SetState changes the guest's state in memory and wakes all waiters.
func SetState(g StateHolder, change func(*StateFields)) {
	SetStateWithoutWaking(g, change)
	g.WakeWaiters()
}

// SetStateWithoutWaking changes the guest's state in memory without waking waiters. It calls change
// under the guest's lock.
func SetStateWithoutWaking(g StateHolder, change func(*StateFields)) {
	_ = g.Await(context.Background(), func(s *state.State) bool {
		var f StateFields
		f.pair(s, func(mirror, field reflect.Value) { mirror.Set(field) })
		change(&f)
		f.pair(s, func(mirror, field reflect.Value) { field.Set(mirror) })
		return true
	})
}
