package node_test

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"vmctl/node/api"
	"vmctl/store/needtest"
)

func TestCreateRefused(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	dir := t.TempDir()
	file := func(name, text string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	disk := file("disk", strings.Repeat("x", 1<<20))
	if _, err := a.Create(ctx, fmt.Appendf(nil, "{name: first, disks: [{path: %s, format: raw}]}", disk)); err != nil {
		t.Fatal(err)
	}
	link := filepath.Join(dir, "link")
	if err := os.Symlink(disk, link); err != nil {
		t.Fatal(err)
	}
	before := a.files(t)
	for _, test := range []struct {
		spec string
		code api.Code
		say  string
	}{
		{"", api.Usage, "empty"},
		{"hello", api.Usage, ""},
		{"[]", api.Usage, ""},
		{"name: x\n\tcpus: 2", api.Usage, ""},
		{"{}", api.Usage, "name is missing"},
		{"{name: x, cpuz: 2}", api.Usage, `unknown field "cpuz"`},
		{"{name: x, disks: [{sice: 1G}]}", api.Usage, `unknown field "sice"`},
		{"{name: a/b}", api.Usage, `"a/b"`},
		{"{name: ..}", api.Usage, `".."`},
		{"{name: a..b}", api.Usage, `"a..b"`},
		{"{name: A}", api.Usage, `"A"`},
		{"{name: '-x'}", api.Usage, `"-x"`},
		{"{name: \"a\\nb\"}", api.Usage, "name"},
		{"{name: " + strings.Repeat("a", 64) + "}", api.Usage, "63"},
		{"{name: x, uuid: ../../x}", api.Usage, "uuid"},
		{"{name: x, memory: 1P}", api.Usage, "this host has"},
		{"{name: x, memory: 10}", api.Usage, "less than 16M"},
		{"{name: x, memory: -1G}", api.Usage, ""},
		{"{name: x, memory: 1e400G}", api.Usage, ""},
		{"{name: x, cpus: 100000}", api.Usage, "cpus"},
		{"{name: x, cpus: -1}", api.Usage, "cpus"},
		{"{name: x, recovery: {backoff_seconds: 0}}", api.Usage, "recovery backoff_seconds: use more than 0; 5 is the default"},
		{"{name: x, machine: pc}", api.Usage, "machine"},
		{"{name: x, machine: pc-q35-99.9}", "", ""}, // the result depends on the installed QEMU
		{"{name: x, cpu: 'max;id'}", api.Usage, "cpu"},
		{"{name: x, accel: turbo}", api.Usage, "accel"},
		{"{name: x, protection: {level: most}}", api.Usage, "protection"},
		{"{name: x, protection: {level: resume, interval_seconds: .nan}}", api.Usage, "interval"},
		{"{name: x, restart: {policy: maybe}}", api.Usage, "restart"},
		{"{name: x, disks: [{}]}", api.Usage, "size"},
		{"{name: x, disks: [{size: 1G, name: ../x}]}", api.Usage, "name"},
		{"{name: x, disks: [{size: 1G, name: d}, {size: 1G, name: d}]}", api.Usage, "twice"},
		{"{name: x, disks: [{image: /none.qcow2}]}", api.Usage, "/none.qcow2"},
		{"{name: x, disks: [{image: none.qcow2}]}", api.Usage, "absolute"},
		{"{name: x, disks: [{image: /dev/zero}]}", api.Usage, "not a file"},
		{"{name: x, disks: [{image: " + dir + "}]}", api.Usage, "not a file"},
		{"{name: x, disks: [{image: " + file("empty", "") + "}]}", api.Usage, "empty"},
		{"{name: x, disks: [{image: " + file("bad", "QFI\xfbnonsense") + "}]}", "", ""},
		{"{name: x, disks: [{path: " + disk + ", format: qcow2}]}", api.Usage, "not in format"},
		{"{name: x, disks: [{path: " + disk + ", format: raw}]}", api.Conflict, "in use"},
		{"{name: x, disks: [{path: " + link + ", format: raw}]}", api.Conflict, "in use"},
		{"{name: x, disks: [{path: " + dir + "/../" + filepath.Base(dir) + "/disk, format: raw}]}", api.Conflict, "in use"},
		{"{name: x, disks: [{size: 10M}, {image: /none}]}", api.Usage, "/none"},
		{"{name: x, kernel: /none}", api.Usage, "/none"},
		{"{name: x, append: quiet}", api.Usage, "kernel"},
		{"{name: x, nics: [{type: bridge}]}", api.Usage, "bridge"},
		{"{name: x, nics: [{bridge: '../x'}]}", api.Usage, "bridge"},
		{"{name: x, nics: [{forward: ['tcp:1:2']}]}", api.Usage, "forward"},
		{"{name: first}", api.Conflict, "first"},
	} {
		v, err := a.Create(ctx, []byte(test.spec))
		if test.code == "" {
			if err == nil { // this host accepted the spec; clean up
				if err := a.Remove(ctx, v.Name, false); err != nil {
					t.Error(err)
				}
			}
		} else {
			wantError(t, test.spec, err, test.code, test.say)
		}
		if after := a.files(t); len(after) != len(before) {
			t.Fatalf("%s left files: %v", test.spec, after)
		}
	}
	vms, err := a.VMs(ctx)
	if err != nil || len(vms) != 1 {
		t.Errorf("%d guests, %v", len(vms), err)
	}
}

func TestCreateFromJSON(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	v, err := a.Create(t.Context(), []byte(`{"name": "web", "memory": "64M", "disks": [{"size": "10M"}], "protection": {"level": "none"}}`))
	if err != nil || v.Name != "web" || v.State != "stopped" || v.Owner != "a" || v.Epoch != 1 || v.Memory != "64MiB" && v.Memory != "64M" {
		t.Fatalf("%+v, %v", v, err)
	}
	again, err := a.VM(t.Context(), v.UUID)
	if err != nil || again.Name != "web" {
		t.Errorf("by UUID: %+v, %v", again, err)
	}
	a.stop()
	a = runAgent(t, a.config)
	if again, err = a.VM(t.Context(), "web"); err != nil || again.UUID != v.UUID || again.Owner != "a" {
		t.Errorf("after a restart: %+v, %v", again, err)
	}
	if err := a.Remove(t.Context(), "web", false); err != nil {
		t.Fatal(err)
	}
	if left := a.files(t); len(left) != 0 {
		t.Errorf("the removed guest left %v", left)
	}
	wantError(t, "a removed guest", errOf(a.VM(t.Context(), "web")), api.NotFound, "vm ls")
	made, err := a.Create(t.Context(), fmt.Appendf(nil, "{name: web, memory: 64M, uuid: %s}", v.UUID))
	if err != nil || made.UUID != v.UUID || len(made.Warnings) > 0 || made.Epoch <= v.Epoch {
		t.Errorf("recreated from its spec: %+v, %v", made, err)
	}
	sameUUID := fmt.Appendf(nil, "{name: db, memory: 64M, uuid: %s}", made.UUID)
	wantError(t, "another with its UUID", errOf(a.Create(t.Context(), sameUUID)), api.Conflict, "Leave out the `uuid`")
}

func TestNamesAreUniqueInCluster(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	if _, err := a.Create(ctx, []byte("{name: web, memory: 64M}")); err != nil {
		t.Fatal(err)
	}
	wantError(t, "the same name here", errOf(a.Create(ctx, []byte("{name: web}"))), api.Conflict, "on node a")
	wantError(t, "the same name there", errOf(b.Create(ctx, []byte("{name: web}"))), api.Conflict, "on node a")
	v, err := b.VM(ctx, "web")
	if err != nil || v.Owner != "a" || v.Node != "a" {
		t.Errorf("seen from the other node: %+v, %v", v, err)
	}
	if _, err := b.Change(ctx, "web", []byte("autostart: true")); err != nil {
		t.Errorf("changed from the other node: %v", err)
	}
	wantError(t, "started from the other node", errOf(b.Act(ctx, "web", api.Stop, 0)), api.Conflict, "already stopped")
	if err := b.Remove(ctx, "web", false); err != nil {
		t.Errorf("removed from the other node: %v", err)
	}
	for _, n := range []*agent{a, b} {
		eventually(t, "the guest to be gone from both", func() bool {
			vms, err := n.VMs(ctx)
			return err == nil && len(vms) == 0 && len(n.files(t)) == 0
		})
	}
	if _, err := b.Create(ctx, []byte("{name: web, memory: 64M}")); err != nil {
		t.Errorf("reusing the name of a removed guest: %v", err)
	}
}

// TestConcurrentCreateWithSameName checks that exactly one of several concurrent requests for a
// name succeeds.
func TestConcurrentCreateWithSameName(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	var wait sync.WaitGroup
	made := make(chan error, 8)
	for range cap(made) {
		wait.Go(func() { made <- errOf(a.Create(t.Context(), []byte("{name: web, memory: 64M}"))) })
	}
	wait.Wait()
	close(made)
	done := 0
	for err := range made {
		if err == nil {
			done++
			continue
		}
		wantError(t, "a second one", err, api.Conflict, "web")
	}
	if done != 1 {
		t.Errorf("%d guests were created with the same name", done)
	}
}

// TestDiskExceedsMaxFileSize checks the error for a disk larger than the file system allows.
// RLIMIT_FSIZE stands in for that limit, because the kernel reports both the same way.
func TestDiskExceedsMaxFileSize(t *testing.T) {
	a := startAgent(t, "a")
	before := a.files(t)
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_FSIZE, &limit); err != nil {
		t.Fatal(err)
	}
	signal.Ignore(syscall.SIGXFSZ)
	defer signal.Reset(syscall.SIGXFSZ)
	if err := syscall.Setrlimit(syscall.RLIMIT_FSIZE, &syscall.Rlimit{Cur: 1 << 40, Max: limit.Max}); err != nil {
		t.Fatal(err)
	}
	err := errOf(a.Create(t.Context(), []byte("{name: x, memory: 64M, disks: [{size: 1G}, {size: 2T, preallocate: true}]}")))
	if err := syscall.Setrlimit(syscall.RLIMIT_FSIZE, &limit); err != nil {
		t.Error(err)
	}
	wantError(t, "a disk that no file can be", err, api.Usage, "cannot hold so large a file")
	wantError(t, "a disk that no file can be", err, api.Usage, "XFS")
	if after := a.files(t); !slices.Equal(before, after) {
		t.Errorf("leftover files: %q", after)
	}
}

func TestInvalidOperationsOnStoppedGuest(t *testing.T) {
	t.Parallel()
	a := startAgent(t, "a")
	ctx := t.Context()
	if _, err := a.Create(ctx, []byte("{name: web, memory: 64M, disks: [{size: 10M}]}")); err != nil {
		t.Fatal(err)
	}
	for _, verb := range []api.LifecycleOperation{api.Stop, api.Kill, api.Reset, api.Pause, api.Unpause} {
		wantError(t, string(verb)+" of a stopped guest", errOf(a.Act(ctx, "web", verb, 0)), api.Conflict, "stopped")
		wantError(t, string(verb)+" of no guest", errOf(a.Act(ctx, "none", verb, 0)), api.NotFound, `"none"`)
	}
	wantError(t, "start of no guest", errOf(a.Act(ctx, "none", api.Start, 0)), api.NotFound, `"none"`)
	wantError(t, "console of a stopped guest", errOf(a.Console(ctx, "web")), api.Conflict, "stopped")
	wantError(t, "logs of a guest that never ran", errOf(a.Logs(ctx, "web", false)), api.NotFound, "no serial log")
	wantError(t, "removal of no guest", a.Remove(ctx, "none", true), api.NotFound, `"none"`)
	wantError(t, "why of no guest", errOf(a.Why(ctx, "none")), api.NotFound, `"none"`)
	wantError(t, "promotion of no guest", errOf(a.Promote(ctx, "none", true)), api.NotFound, `"none"`)
	wantError(t, "promotion of one's own guest", errOf(a.Promote(ctx, "web", true)), api.Conflict, "")
	for _, test := range []struct {
		change string
		code   api.Code
		say    string
	}{
		{"name: other", api.Usage, "cannot change"},
		{"uuid: 11111111-2222-4333-8444-555555555555", api.Usage, "cannot change"},
		{"cpuz: 2", api.Usage, "cpuz"},
		{"cpus: 100000", api.Usage, "cpus"},
		{"memory: 1P", api.Usage, "this host has"},
		{"disks: [{size: 20M}]", api.Usage, "disks"},
		{"disks: []", api.Usage, "disks"},
		{"kernel: /none", api.Usage, "kernel and initrd of a guest cannot change"},
		{"[]", api.Usage, ""},
		{"hello", api.Usage, ""},
	} {
		wantError(t, "change "+test.change, errOf(a.Change(ctx, "web", []byte(test.change))), test.code, test.say)
	}
	v, err := a.Change(ctx, "web", []byte(`{"memory": "128M", "protection": {"level": "restart"}}`))
	if err != nil || v.Protection.Level != "restart" || !strings.HasPrefix(v.Memory, "128M") {
		t.Errorf("%+v, %v", v, err)
	}
	if err := a.Remove(ctx, "web", true); err != nil {
		t.Error(err)
	}
}

// TestCreateWarnsIfPeerCannotRunGuest checks that creating a protected guest returns a warning if
// the peer is missing a prerequisite.
func TestCreateWarnsIfPeerCannotRunGuest(t *testing.T) {
	t.Parallel()
	a, _ := startPair(t)
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	for level, want := range map[string]int{"restart": 1, "none": 0} {
		spec := fmt.Appendf(nil, "{name: %s, protection: {level: %s}, nics: [{type: user, host_access: true, forward: ['tcp:%v:80']}]}", level, level, taken.Addr())
		v, err := a.Create(t.Context(), spec)
		if err != nil {
			t.Fatal(err)
		}
		if warnings := strings.Join(v.Warnings, "\n"); strings.Count(warnings, "would not work on b: nic 0: port tcp") != want {
			t.Errorf("%s: %q", level, warnings)
		}
	}
}

// TestSlowCreateDoesNotBlock checks that a slow disk creation blocks neither other creations nor
// maintenance, and that the guest's name is reserved meanwhile.
func TestSlowCreateDoesNotBlock(t *testing.T) {
	needtest.QEMU(t)
	dir := t.TempDir()
	tool, err := exec.LookPath("qemu-img")
	if err != nil {
		t.Fatal(err)
	}
	fifo := filepath.Join(dir, "turn")
	if err := syscall.Mkfifo(fifo, 0o644); err != nil {
		t.Fatal(err)
	}
	script := fmt.Sprintf("#!/bin/sh\ncase \"$*\" in *slow*) read x <%s;; esac\nexec %s \"$@\"\n", fifo, tool)
	if err := os.WriteFile(filepath.Join(dir, "qemu-img"), []byte(script), 0o755); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	a, ctx := startAgent(t, "a"), t.Context()
	made := make(chan error, 1)
	var long api.VM
	go func() {
		var err error
		long, err = a.Create(ctx, []byte("{name: long, disks: [{name: slow, size: 10M, format: qcow2}]}"))
		made <- err
	}()
	next, err := os.OpenFile(fifo, os.O_WRONLY, 0) // blocks until disk creation has started
	if err != nil {
		t.Fatal(err)
	}
	if _, err := a.Create(ctx, []byte("{name: other, disks: [{size: 10M}]}")); err != nil {
		t.Error(err)
	}
	_, err = a.Create(ctx, []byte("{name: long}"))
	wantError(t, "the same name", err, api.Conflict, "is being created")
	if _, err := a.Maintenance(ctx, true); err != nil {
		t.Error(err)
	}
	if err := next.Close(); err != nil {
		t.Fatal(err)
	}
	if err := <-made; err != nil || len(long.Warnings) != 1 || !strings.Contains(long.Warnings[0], "maintenance") {
		t.Errorf("%v, %q", err, long.Warnings)
	}
	if _, err := a.VM(ctx, "long"); err != nil {
		t.Error(err)
	}
}

// TestDuplicateMACIsRefused checks that two guests of a cluster cannot share a MAC address without
// --force, whichever nodes they are on.
func TestDuplicateMACIsRefused(t *testing.T) {
	needtest.Root(t)
	t.Parallel()
	a, b := startPair(t)
	ctx := t.Context()
	spec := func(name, mac string) []byte {
		return fmt.Appendf(nil, "{name: %s, memory: 16M, nics: [{bridge: lo, mac: '%s'}]}", name, mac)
	}
	const mac = "52:54:00:00:00:01"
	if _, err := a.Create(ctx, spec("web", mac)); err != nil {
		t.Fatal(err)
	}
	wantError(t, "a copy on the other host", errOf(b.Create(ctx, spec("copy", mac))), api.Unsafe, "guest web on node a")
	if _, err := b.Create(ctx, spec("copy", "52:54:00:00:00:02")); err != nil {
		t.Fatal(err)
	}
	change := fmt.Appendf(nil, "{nics: [{bridge: lo, mac: '%s'}]}", mac)
	wantError(t, "a change", errOf(b.Change(ctx, "copy", change)), api.Unsafe, "guest web on node a")
	b.Force = true
	v, err := b.Change(ctx, "copy", change)
	if err != nil || len(v.Warnings) != 1 {
		t.Fatalf("with force: %q, %v", v.Warnings, err)
	}
	b.Force = false
	if v, err := b.Change(ctx, "copy", []byte("memory: 32M")); err != nil || len(v.Warnings) > 0 {
		t.Errorf("another change: %q, %v", v.Warnings, err)
	}
}
