package agenttest

import (
	"cmp"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing/synctest"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
)

// Spec returns the spec of a small guest without disks.
func Spec(name, level string) specs.Spec {
	return specs.Spec{Name: name, Memory: 64 * specs.MiB, GuestAgent: new(false), Protection: specs.Protection{Level: level}}
}

// LargeSpec returns the spec of a guest that fits on a host only once.
func LargeSpec(name, level string) specs.Spec {
	spec := Spec(name, level)
	spec.Memory = largeGuestMemory
	return spec
}

// MustCreate creates a guest and returns its UUID.
func (n *Agent) MustCreate(spec specs.Spec) string {
	n.T.Helper()
	v, err := n.Creator.Create(n.T.Context(), spec, false)
	n.Must(err)
	synctest.Wait()
	return v.UUID
}

// MustRun creates and starts a guest, and returns its UUID.
func (n *Agent) MustRun(spec specs.Spec) string {
	n.T.Helper()
	id := n.MustCreate(spec)
	n.Must(n.Do(spec.Name, api.Start))
	if v := n.Show(spec.Name); v.State != string(vm.StateRunning) {
		n.T.Fatalf("%s is %s after its start: %s", v.Name, v.State, v.Reason)
	}
	return id
}

// Do runs a lifecycle command with the default options.
func (n *Agent) Do(name string, verb api.LifecycleOperation) error {
	_, err := n.Power.Act(n.T.Context(), name, verb, api.LifecycleOptions{})
	return err
}

// Show describes a guest as `vm show` does.
func (n *Agent) Show(name string) api.VM {
	n.T.Helper()
	synctest.Wait()
	g, err := n.Guests.Lookup(name)
	n.Must(err)
	return n.Viewer.View(n.T.Context(), g)
}

// Logged returns the messages of the logged events of one kind.
func (n *Agent) Logged(kind string) (messages []string) {
	n.T.Helper()
	n.Journal.Flush()
	list, err := n.Journal.EventsAfter(0)
	n.Must(err)
	for _, event := range list {
		if event.Kind == kind {
			messages = append(messages, event.Message)
		}
	}
	return messages
}

// WriteScript creates a shell script in the node's directory and returns its path.
func (n *Agent) WriteScript(name, body string) string {
	n.T.Helper()
	// A concurrently forked child would hold the file open for writing, and exec would fail.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	path := filepath.Join(n.StateDir, name)
	n.Must(os.WriteFile(path, []byte("#!/bin/sh\n"+body), 0o700))
	return path
}

// Set changes a guest's spec as `vm set` does.
func (n *Agent) Set(name, change string, force bool) error {
	_, err := n.Editor.Change(n.T.Context(), name, []byte(change), force)
	return err
}

// Must ends the test if err is not nil.
func (n *Agent) Must(err error) {
	n.T.Helper()
	if err != nil {
		n.T.Fatal(err)
	}
}

// WantRefusal checks an error's code, which determines the exit code, and a part of its message or hint.
func (n *Agent) WantRefusal(err error, code api.Code, says string) {
	n.T.Helper()
	got := api.AsError(cmp.Or(err, errors.New("no error")))
	if err == nil || got.Code != code || !strings.Contains(got.Message+" "+got.Hint, says) {
		n.T.Errorf("got %s: %s (hint %q), want %s with %q", got.Code, got.Message, got.Hint, code, says)
	}
}

// InstallQEMUImg gives the agent the host's qemu-img.
func (n *Agent) InstallQEMUImg() {
	n.T.Helper()
	program, err := exec.LookPath("qemu-img")
	n.Must(errors.Join(err, os.Symlink(program, n.host.QEMUImg)))
}
