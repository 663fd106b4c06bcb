package qmptest

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"strings"

	"vmctl/vm/qmp"
)

// This file implements FakeMachine's descriptor and device state commands, with the behavior of QEMU
// 7.2.

func (m *FakeMachine) addFD(call *Call) (any, error) {
	var args struct {
		Opaque string `json:"opaque"`
	}
	if err := call.DecodeArgs(&args); err != nil {
		return nil, err
	}
	f := call.TakePassedFD()
	if f == nil {
		return nil, genericError("No file descriptor supplied via SCM_RIGHTS")
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	id := int64(0)
	for m.sets[id] != nil {
		id++
	}
	m.sets[id] = &fdset{file: f, opaque: args.Opaque}
	return map[string]int64{"fdset-id": id, "fd": int64(f.Fd())}, nil
}

func (m *FakeMachine) removeFD(call *Call) (any, error) {
	var args struct {
		Set int64 `json:"fdset-id"`
	}
	if err := call.DecodeArgs(&args); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	set := m.sets[args.Set]
	if set == nil {
		return nil, genericError("File descriptor named 'fdset-id:%d' not found", args.Set)
	}
	set.removed = true
	if m.runState == qmp.StateRunning {
		_ = set.file.Close()
		delete(m.sets, args.Set)
	}
	return nil, nil
}

func (m *FakeMachine) queryFDSets(*Call) (any, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	list := []any{}
	for id, set := range m.sets {
		fd := map[string]any{"fd": set.file.Fd()}
		if set.opaque != "" {
			fd["opaque"] = set.opaque
		}
		list = append(list, map[string]any{"fdset-id": id, "fds": []any{fd}})
	}
	return list, nil
}

func (m *FakeMachine) getFD(call *Call) (any, error) {
	name, err := fdName(call)
	if err != nil {
		return nil, err
	}
	f := call.TakePassedFD()
	if f == nil {
		return nil, genericError("No file descriptor supplied via SCM_RIGHTS")
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if old := m.named[name]; old != nil {
		_ = old.Close()
	}
	m.named[name] = f
	return nil, nil
}

func (m *FakeMachine) closeFD(call *Call) (any, error) {
	name, err := fdName(call)
	if err != nil {
		return nil, err
	}
	f := m.takeNamed(name)
	if f == nil {
		return nil, genericError("File descriptor named '%s' not found", name)
	}
	return nil, f.Close()
}

func fdName(call *Call) (string, error) {
	var args struct {
		Name string `json:"fdname"`
	}
	err := call.DecodeArgs(&args)
	return args.Name, err
}

func (m *FakeMachine) takeNamed(name string) *os.File {
	m.mu.Lock()
	defer m.mu.Unlock()
	f := m.named[name]
	delete(m.named, name)
	return f
}

// save truncates the file and writes the device state at the file's current offset.
func (m *FakeMachine) save(call *Call) (any, error) {
	args := struct {
		Filename string `json:"filename"`
		Live     bool   `json:"live"`
	}{Live: true}
	if err := call.DecodeArgs(&args); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if args.Live && m.runState != qmp.StateRunning {
		return nil, genericError("this would have given up the disks: live must be false")
	}
	var id int64
	_, err := fmt.Sscanf(args.Filename, "/dev/fdset/%d", &id)
	set := m.sets[id]
	if err != nil || set == nil || set.removed {
		return nil, genericError("Unable to open %s: No such file or directory", args.Filename)
	}
	if !isWriteOnly(set.file) {
		return nil, genericError("Unable to open %s: Permission denied", args.Filename)
	}
	if err := set.file.Truncate(0); err != nil {
		return nil, genericError("Unable to open %s: Invalid argument", args.Filename)
	}
	_, err = set.file.Write(m.deviceState)
	return nil, err
}

// load reads a device state from a named descriptor in the background, as QEMU does. If the state
// is invalid, the fake machine exits, as QEMU 7.2 does.
func (m *FakeMachine) load(call *Call) (any, error) {
	var args struct {
		URI string `json:"uri"`
	}
	if err := call.DecodeArgs(&args); err != nil {
		return nil, err
	}
	if m.RunState() != qmp.StateInMigrate {
		return nil, genericError("'-incoming' was not specified on the command line")
	}
	f := m.takeNamed(strings.TrimPrefix(args.URI, "fd:"))
	if f == nil {
		return nil, genericError("File descriptor named '%s' not found", args.URI)
	}
	m.running.Go(func() {
		state, err := io.ReadAll(f)
		_ = f.Close()
		if err != nil || len(state) < 9 || !bytes.HasPrefix(state, FakeDeviceState(8)) {
			m.kill()
			return
		}
		m.SetDeviceState(state)
		m.SetRunState(qmp.StatePaused)
	})
	return nil, nil
}
