//go:build long

package sites

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/api/openapitest"
	"vmctl/node/task"
	"vmctl/packaging/lab"
)

const (
	till     = "till"
	dataSize = 32 << 20
)

// createTill starts a guest with a shell on host a. Its disk has random data, and no file system.
func (w *world) createTill(level string) {
	image := filepath.Join(w.TempDir(), "random.raw")
	w.must(lab.WriteRandomBootDisk(image, dataSize, 0))
	_, err := lab.StartSerialShellGuest(w.Context(), w.A, till, lab.GuestAddr, testGuest,
		"--disk", "1G,format=raw,image="+image, "--nic", "bridge=br0", "--protection", level)
	w.must(err)
}

// shell runs a command in a guest, wherever it runs at h's site, once it answers.
func (w *world) shell(h *lab.Host, name, command string) (out string) {
	w.Helper()
	v := w.awaitGuest(h, name, lab.GuestInState("running"))
	guest := &lab.SerialShellGuest{Host: w.Node(v.Owner), Name: name, UUID: v.UUID}
	w.await(func() error { // a guest that boots loses what is typed
		ctx, cancel := context.WithTimeout(w.Context(), 5*time.Second)
		defer cancel()
		_, err := guest.Run(ctx, "true")
		return err
	})
	out, err := guest.Run(w.Context(), command)
	w.must(err)
	return out
}

func (w *world) write(h *lab.Host, text string) {
	w.Helper()
	w.shell(h, till, fmt.Sprintf("printf %%-16s %s | dd of=/dev/vda bs=4096 seek=100 conv=fsync", text))
}

func (w *world) checkDisk(h *lab.Host, name, device, text string) {
	w.Helper()
	if out := w.shell(h, name, "echo 3 >/proc/sys/vm/drop_caches; dd if="+device+" bs=16 skip=25600 count=1 2>&1"); !strings.Contains(out, text) {
		w.Fatalf("%s of %s has %q, and not %q", device, name, out, text)
	}
}

// checkIncremental fails if the line has carried much of the guest's data since the last call.
func (w *world) checkIncremental(step string) {
	w.Helper()
	sent := w.line.bytes.Swap(0)
	if w.Logf("%s: %d KiB", step, sent>>10); sent > dataSize/32 {
		w.Errorf("%s has sent %d bytes", step, sent)
	}
}

func (w *world) enable() {
	w.run(w.A, "dr", "enable", till, "--to", "hq", "--rpo", "1m")
	w.awaitCopy(w.A, till)
	w.line.bytes.Store(0)
}

// sendNow waits for a point that has what the guest has written.
func (w *world) sendNow(h *lab.Host) api.DRGuest {
	w.Helper()
	since := time.Now()
	w.run(h, "dr", "enable", till)
	return w.awaitCopySince(h, till, since)
}

// checkAgainstOpenAPI validates the output of a command that prints a route's response, at both sites.
func (w *world) checkAgainstOpenAPI(path string, command ...string) {
	w.Helper()
	response := openapitest.Load(w.T, []byte(w.run(w.A, "console", "openapi"))).Paths.Value(path).Get.Responses.Status(http.StatusOK)
	for _, h := range []*lab.Host{w.A, w.hq} {
		var value any
		w.decode(&value, h, command...)
		w.must(response.Value.Content.Get("application/json").Schema.Value.VisitJSON(value))
	}
}

func TestPlannedRoundTrip(t *testing.T) {
	w := newWorld(t)
	w.createTill("resume")
	w.write(w.A, "monday")
	w.enable()
	monday := w.awaitCopy(w.hq, till).Point
	if out := w.run(w.A, "snapshot", "ls") + w.run(w.A, "events"); strings.Contains(out, "recovery-point") {
		t.Error("recovery points are in the list of snapshots or in the event log")
	}
	w.checkAgainstOpenAPI("/v1/dr", "dr", "status")
	w.checkAgainstOpenAPI("/v1/dr/guests/{vm}/points", "dr", "points", till)

	w.write(w.A, "tuesday")
	w.run(w.A, "migrate", till)
	w.sendNow(w.B)
	w.checkIncremental("a migration")
	w.awaitGuest(w.B, till, lab.ReplicaSynced)
	w.line.set(shape{isDown: true}) // a failover needs no line
	w.must(w.B.PowerCut(t.Context()))
	w.awaitGuest(w.A, till, func(v api.VM) error {
		if v.Owner != w.A.Name || v.PID == 0 {
			return fmt.Errorf("it is %s on %s", v.State, v.Owner)
		}
		return nil
	})
	w.line.set(shape{})
	w.must(w.B.PowerOn(t.Context()))
	w.awaitCopy(w.A, till)
	w.checkIncremental("a failover")

	w.run(w.hq, "dr", "test", till, "--console", "ready>")
	w.run(w.hq, "dr", "test", till, "--point", monday, "--keep")
	w.checkDisk(w.hq, "dr-test-till", "/dev/vda", "monday")
	if out := w.shell(w.hq, "dr-test-till", "ip link set eth0 up; ping -c 1 -W 1 "+lab.SwitchAddr); !strings.Contains(out, " 0 packets received") {
		t.Errorf("a test guest reaches the LAN: %s", out)
	}
	w.run(w.hq, "vm", "rm", "dr-test-till", "--force")

	w.awaitGuest(w.A, till, lab.ReplicaSynced)
	w.write(w.A, "wednesday")
	w.run(w.B, "dr", "move", till, "--to", "hq", "--timeout", "1s")
	w.checkDisk(w.hq, till, "/dev/vda", "wednesday")
	w.refused("would run twice", w.A, "vm", "start", till)
	w.awaitCopy(w.A, till)
	w.checkIncremental("the move")

	w.write(w.hq, "thursday")
	w.run(w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	w.checkDisk(w.A, till, "/dev/vda", "thursday")
	if v := w.awaitGuest(w.A, till, lab.ReplicaSynced); v.Protection.Level != "resume" {
		t.Errorf("the guest has come home with the protection %s", v.Protection.Level)
	}
	w.awaitCopy(w.hq, till)
	w.checkIncremental("the failback")
	w.awaitOutput("[]", w.hq, "--output", "json", "vm", "ls")
	w.run(w.hq, "status")
	if out := w.run(w.A, "events") + w.run(w.hq, "events"); strings.Contains(out, "replaced-") {
		t.Error("former disks that nobody has touched were read")
	}

	w.refused("only site hq", w.A, "dr", "disable", till, "--delete-points")
	w.run(w.A, "dr", "disable", till)
	if points := w.run(w.hq, "dr", "points", till); !strings.Contains(points, monday[:8]) {
		t.Errorf("the history has not survived: %s", points)
	}
	w.run(w.hq, "dr", "disable", till, "--delete-points")
	w.run(w.A, "dr", "site", "rm", "hq")
}

// checkNothingStarts watches hosts for longer than a start takes.
func (w *world) checkNothingStarts(uuid string, hosts ...*lab.Host) {
	w.Helper()
	for began := time.Now(); time.Since(began) < 8*time.Second; time.Sleep(100 * time.Millisecond) {
		if slices.ContainsFunc(hosts, func(h *lab.Host) bool { return h.ActiveQEMUPID(w.Context(), uuid) != 0 }) {
			w.Fatal("the old site runs the guest")
		}
	}
}

func (w *world) powerCycleShop(between func()) {
	w.must(lab.PowerCutAtOnce(w.Context(), w.A, w.B, w.Witness))
	between()
	for _, h := range []*lab.Host{w.Witness, w.A, w.B} {
		w.must(h.PowerOn(w.Context()))
	}
}

func TestDisaster(t *testing.T) {
	w := newWorld(t)
	w.createTill("resume")
	w.enable()
	uuid := w.awaitGuest(w.A, till, lab.ReplicaSynced).UUID

	w.powerCycleShop(func() { w.line.set(shape{isDown: true}) })
	w.awaitOutput("has not confirmed", w.A, "status")
	w.run(w.B, "vm", "start", till, "--confirm-not-promoted")
	w.line.set(shape{})
	w.write(w.A, "copied")
	w.sendNow(w.A)
	w.refused("--confirm-site-off", w.hq, "dr", "promote", till)
	w.refused("runs there", w.hq, "dr", "promote", till, "--confirm-site-off")

	w.line.set(shape{isDown: true})
	w.write(w.A, "diverged")
	w.awaitGuest(w.A, till, lab.ReplicaSynced)
	w.powerCycleShop(func() {
		w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
		w.checkDisk(w.hq, till, "/dev/vda", "copied")
	})
	w.awaitOutput("has not confirmed", w.A, "status")
	w.checkNothingStarts(uuid, w.A, w.B)
	w.line.bytes.Store(0)
	w.powerCycleShop(func() { w.line.set(shape{}) })
	w.checkNothingStarts(uuid, w.A, w.B)
	w.awaitOutput("diverged-2", w.A, "snapshot", "ls", till)
	w.refused("would run twice", w.A, "vm", "start", till, "--confirm-not-promoted")

	w.write(w.hq, "promoted")
	w.awaitGuest(w.hq, till, isStreamed)
	w.run(w.A, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	w.checkDisk(w.A, till, "/dev/vda", "promoted")
	w.checkIncremental("the failback")
	w.awaitGuest(w.A, till, lab.ReplicaSynced)
	w.run(w.A, "vm", "disk", "add", till, "--from", "diverged-2")
	w.awaitOutput("PROTECTED", w.A, "status")
	if out := w.shell(w.A, till, "sleep 2; ls /dev/vdb"); strings.Contains(out, "No such") {
		t.Error("the diverged disk cannot be attached")
	}
}

func TestOneFileBack(t *testing.T) {
	w := newWorld(t)
	w.createTill("resume")
	w.write(w.A, "snapshot")
	w.run(w.A, "snapshot", "create", till, "before", "--no-memory")
	w.write(w.A, "backup")
	w.run(w.A, "backup", "target", "add", "nas", "dir:"+t.TempDir(), "--key-file", filepath.Join(t.TempDir(), "key"))
	var backups []api.Backup
	w.decode(&backups, w.A, "backup", "run", till, "--no-memory")
	w.write(w.A, "point")
	w.enable()
	point := w.sendNow(w.A).Point
	w.write(w.A, "now")
	w.sendNow(w.A)

	sources := [][2]string{{"before:disk0", "snapshot"}, {backups[0].ID[:8], "backup"}, {point, "point"}}
	check := func(h *lab.Host) {
		for i, source := range sources {
			w.checkDisk(h, till, fmt.Sprintf("/dev/vd%c", 'b'+i), source[1])
		}
	}
	for i, source := range sources {
		w.run(w.B, "vm", "disk", "add", till, "--from", source[0])
		w.shell(w.A, till, fmt.Sprintf("until [ -e /dev/vd%c ]; do sleep 1; done", 'b'+i))
	}
	check(w.A)
	if out := w.shell(w.A, till, "cat /sys/block/vdb/ro"); !strings.Contains(out, "1") {
		t.Errorf("an attached disk is writable: %s", out)
	}
	w.refused("attached", w.A, "snapshot", "rm", till, "before")
	w.refused("no snapshot, backup or recovery point", w.A, "vm", "disk", "add", till, "--from", "NOSUCHTHING")

	w.must(w.A.KillAgent())
	w.must(w.A.StartAgent(t.Context()))
	check(w.A)
	v := w.awaitGuest(w.A, till, lab.ReplicaSynced)
	w.shell(w.A, till, "kept=memory")
	w.run(w.Node(v.Owner), "migrate", till)
	check(w.A)
	if out := w.shell(w.A, till, "echo $kept"); !strings.Contains(out, "memory") {
		t.Error("the guest has lost its memory")
	}
	w.run(w.A, "snapshot", "create", till, "attached", "--no-memory")
	for i := range sources {
		w.run(w.A, "vm", "disk", "rm", till, fmt.Sprint("stored", i+1))
	}
	w.run(w.A, "snapshot", "restore", till, "attached") // a guest that boots gets no attached disk back
	w.run(w.A, "snapshot", "rm", till, "before")
	w.awaitGuest(w.A, till, lab.ReplicaSynced)
}

func TestSeedAndRefusals(t *testing.T) {
	w := newWorld(t)
	w.createTill("none")
	usb, key := "dir:"+t.TempDir(), filepath.Join(t.TempDir(), "key")
	w.run(w.A, "backup", "target", "add", "usb", usb, "--key-file", key)
	w.run(w.A, "backup", "run", till)
	w.run(w.hq, "backup", "target", "add", "usb", usb, "--key-file", key)
	w.run(w.hq, "dr", "accept", "leeds", "--seed", "usb", "--limit", "64M")
	w.write(w.A, "seeded")
	plan := filepath.Join(t.TempDir(), "site.yaml")
	w.must(os.WriteFile(plan, []byte("kind: dr\nvm: till\nto: hq\nrpo: 1m\n"), 0o600))
	w.run(w.A, "apply", "-f", plan)
	w.awaitCopy(w.A, till)
	w.checkIncremental("the first point after a seed")
	var again struct{ Changes []any }
	if w.decode(&again, w.A, "apply", "-f", plan, "--dry-run"); len(again.Changes) > 0 {
		t.Errorf("apply would change %v again", again.Changes)
	}

	token := w.run(w.hq, "dr", "accept", "leeds", "--new-token")
	w.awaitProblem(w.A, till, "does not accept the token")
	w.addSite(w.A, token, "--replace")
	w.awaitCopy(w.A, till)
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	err := w.A.RunVmctlInNetNamespace(t.Context(), "remote", "add", "hq", "https://"+w.hq.Addr+":7443", "--token", token, "--fingerprint", w.fingerprint)
	if err == nil || !strings.Contains(err.Error(), "role") {
		t.Errorf("a site's token must not open the API: %v", err)
	}

	w.must(w.hq.KillAgent())
	w.must(os.Remove(filepath.Join(w.hq.StateDir(), "console.key")))
	w.must(w.hq.StartAgent(t.Context()))
	w.awaitProblem(w.A, till, "has changed")
	var link api.ConsoleLink
	w.decode(&link, w.hq, "console", "enable")
	w.fingerprint = link.Fingerprint
	w.addSite(w.A, token, "--replace")
	last := w.sendNow(w.A).Point

	w.line.set(shape{isDown: true})
	w.shell(w.A, till, "dd if=/dev/urandom of=/dev/vda bs=1M seek=100 count=40 conv=fsync")
	w.line.set(shape{})
	w.awaitProblem(w.A, till, "no room")
	w.line.bytes.Store(0)
	var points []api.DRPoint
	if w.decode(&points, w.hq, "dr", "points", till); !slices.ContainsFunc(points, func(p api.DRPoint) bool { return p.ID == last }) {
		t.Error("a full receiver has lost a point")
	}
	w.awaitOutput("older than its RPO", w.hq, "status")
	w.checkIncremental("the wait for room")
	w.run(w.hq, "dr", "accept", "leeds", "--limit", "0")
	w.sendNow(w.A)
}

func TestRestoreElsewhereRaisesAnAlarm(t *testing.T) {
	w := newWorld(t)
	_, err := w.A.CreateFirmwareGuest(t.Context(), till, "--start", "--protection", "none")
	w.must(err)
	nas, key := "dir:"+t.TempDir(), filepath.Join(t.TempDir(), "key")
	w.run(w.A, "backup", "target", "add", "nas", nas, "--key-file", key)
	w.run(w.A, "backup", "run", till)
	w.run(w.hq, "backup", "target", "add", "nas", nas, "--key-file", key)
	w.run(w.hq, "backup", "restore", till)
	w.awaitOutput("may be running twice", w.A, "status")
	w.run(w.hq, "vm", "rm", till, "--force")
	w.must(lab.Eventually(t.Context(), 2*patience, func() error {
		time.Sleep(time.Second)
		if out, _ := w.A.RunVmctl(t.Context(), "status"); strings.Contains(out, "may be running twice") {
			return fmt.Errorf("the alarm stays: %s", out)
		}
		return nil
	}))
}

// TestFailbackWithObstacles loses the former guest's owner, cuts the line under the failback, and leaves hq without room for its last point.
func TestFailbackWithObstacles(t *testing.T) {
	w, ctx := newWorld(t), t.Context()
	w.createTill("restart")
	w.enable()
	w.awaitGuest(w.A, till, lab.ReplicaSynced)
	w.run(w.A, "dr", "move", till, "--to", "hq", "--timeout", "1s")
	w.awaitCopy(w.B, till)
	w.must(w.A.PowerCut(ctx))
	w.awaitCopy(w.B, till)
	w.must(w.A.PowerOn(ctx))

	w.run(w.hq, "dr", "accept", "leeds", "--limit", "64M")
	w.line.set(shape{isDown: true})
	w.shell(w.hq, till, "dd if=/dev/urandom of=/dev/vda bs=1M seek=100 count=40 conv=fsync")
	w.write(w.hq, "only-at-hq")
	slow := shape{bytesPerSecond: 2 << 20}
	stopCutting := task.Start(ctx, func(ctx context.Context) { task.Every(ctx, 7*time.Second, func() { w.line.set(slow) }) })
	w.run(w.B, "dr", "move", till, "--from", "hq", "--timeout", "1s")
	stopCutting()
	w.checkDisk(w.B, till, "/dev/vda", "only-at-hq")

	w.must(lab.PowerCutAtOnce(ctx, w.A, w.B, w.Witness))
	w.run(w.hq, "dr", "promote", till, "--confirm-site-off")
	w.shell(w.hq, till, "true")
	w.run(w.hq, "vm", "disk", "add", till, "--from", "replaced-4")
	w.shell(w.hq, till, "until [ -e /dev/vdb ]; do sleep 1; done")
	w.checkDisk(w.hq, till, "/dev/vdb", "only-at-hq")
}
