package qmptest

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/vm/qmp"
)

// FakeMachine is a Server that simulates a minimal guest: run states and their events, passed files,
// and saving and loading of the device state. Use Handle to add commands.
type FakeMachine struct {
	*Server

	mu          sync.Mutex
	runState    string
	deviceState []byte // written by a save and replaced by a load
	sets        map[int64]*fdset
	named       map[string]*os.File
}

type fdset struct {
	file    *os.File
	opaque  string
	removed bool
}

// FakeDeviceState returns a device state of size bytes (at least 8) with a real state's header.
func FakeDeviceState(size int) []byte {
	state := make([]byte, max(size, 8))
	binary.BigEndian.PutUint32(state, 0x5145564d)
	binary.BigEndian.PutUint32(state[4:], 3)
	for i := 8; i < len(state); i++ {
		state[i] = byte(i * 7)
	}
	return state
}

// StartFakeMachine returns a listening FakeMachine in the given run state: "prelaunch", or
// "inmigrate" to wait for a device state.
func StartFakeMachine(t testing.TB, runState string) *FakeMachine {
	t.Helper()
	m := &FakeMachine{
		Server:      NewUnstartedServer(t),
		runState:    runState,
		deviceState: FakeDeviceState(32489),
		sets:        make(map[int64]*fdset),
		named:       make(map[string]*os.File),
	}
	m.handlers = map[string]Handler{
		"query-status":           m.queryStatus,
		"stop":                   m.stop,
		"cont":                   m.cont,
		"system_reset":           m.reset,
		"system_powerdown":       m.event("POWERDOWN"),
		"quit":                   m.quit,
		"add-fd":                 m.addFD,
		"remove-fd":              m.removeFD,
		"query-fdsets":           m.queryFDSets,
		"getfd":                  m.getFD,
		"closefd":                m.closeFD,
		"xen-save-devices-state": m.save,
		"migrate-incoming":       m.load,
		"announce-self":          m.ok,
	}
	m.SetReply("query-version", json.RawMessage(
		`{"qemu": {"micro": 22, "minor": 2, "major": 7}, "package": "Debian 1:7.2+dfsg-7+deb12u18"}`))
	m.SetReply("query-qmp-schema", []string{strings.Repeat("x", 200_000)}) // as large as the real one
	m.SetReply("query-migrate", struct{}{})
	m.SetReply("query-block-jobs", []any{})
	m.SetReply("query-block-exports", []any{})
	m.SetReply("query-jobs", []any{})
	t.Cleanup(m.release)
	m.Listen(t)
	return m
}

// RunState returns the current run state, by its QEMU name.
func (m *FakeMachine) RunState() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.runState
}

// SetRunState changes the run state without emitting an event.
func (m *FakeMachine) SetRunState(state string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.runState = state
}

// SetDeviceState sets the device state that the next save writes.
func (m *FakeMachine) SetDeviceState(state []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.deviceState = bytes.Clone(state)
}

// DeviceState returns the current device state: the last one loaded or set, or else the initial
// one.
func (m *FakeMachine) DeviceState() []byte {
	m.mu.Lock()
	defer m.mu.Unlock()
	return bytes.Clone(m.deviceState)
}

// OpenFileCount returns the number of passed files that the machine holds.
func (m *FakeMachine) OpenFileCount() int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.sets) + len(m.named)
}

func (m *FakeMachine) release() {
	m.Kill()
	for _, s := range m.sets {
		_ = s.file.Close()
	}
	for _, f := range m.named {
		_ = f.Close()
	}
}

func (m *FakeMachine) ok(*Call) (any, error) { return nil, nil }

func (m *FakeMachine) event(name string) Handler {
	return func(call *Call) (any, error) {
		call.Emit(name, nil)
		return nil, nil
	}
}

func (m *FakeMachine) queryStatus(*Call) (any, error) {
	state := m.RunState()
	return map[string]any{"status": state, "running": state == qmp.StateRunning, "singlestep": false}, nil
}

func (m *FakeMachine) stop(call *Call) (any, error) {
	if m.transition(qmp.StateRunning, qmp.StatePaused) {
		call.Emit("STOP", nil)
	}
	return nil, nil
}

func (m *FakeMachine) cont(call *Call) (any, error) {
	if m.RunState() == qmp.StateInMigrate {
		return nil, nil // QEMU would start the guest after the load
	}
	if m.transition("", qmp.StateRunning) {
		call.Emit("RESUME", nil)
	}
	return nil, nil
}

// transition changes the run state from from ("" matches any state) to to, and reports whether it
// changed.
func (m *FakeMachine) transition(from, to string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.runState == to || from != "" && m.runState != from {
		return false
	}
	m.runState = to
	return true
}

func (m *FakeMachine) reset(call *Call) (any, error) {
	call.Emit("RESET", map[string]any{"guest": false, "reason": "host-qmp-system-reset"})
	return nil, nil
}

func (m *FakeMachine) quit(call *Call) (any, error) {
	call.client.write(mustEncode(map[string]any{"return": struct{}{}, "id": call.ID}))
	call.Emit("SHUTDOWN", map[string]any{"guest": false, "reason": "host-qmp-quit"})
	call.KillServer()
	return nil, ErrNoReply
}

// isWriteOnly reports whether f has the access mode that QEMU requires for a save.
func isWriteOnly(f *os.File) bool {
	flags, err := unix.FcntlInt(f.Fd(), unix.F_GETFL, 0)
	return err == nil && flags&unix.O_ACCMODE == unix.O_WRONLY
}

// genericError returns a GenericError reply with the formatted description.
func genericError(format string, args ...any) error {
	return &qmp.Error{Class: qmp.ClassGeneric, Description: fmt.Sprintf(format, args...)}
}
