//go:build long

package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/snapshot/repository/s3test"
	"vmctl/vm/disk"
)

// TestInstantRestore runs a guest from a backup while its disks are still being streamed. The
// backup target becomes unreachable and the agent is killed meanwhile. In the end the disks must be
// complete and the guest protected as before.
func TestInstantRestore(t *testing.T) {
	instantRestore(t, func(h *lab.Host) error { return errors.Join(h.KillAgent(), h.StartAgent(t.Context())) }, false)
}

// TestInstantRestoreOverAPowerCut cuts the host's power while an instant restore streams the disks.
// The guest must boot again from the local data plus the backup.
func TestInstantRestoreOverAPowerCut(t *testing.T) {
	instantRestore(t, func(h *lab.Host) error { return errors.Join(h.PowerCut(t.Context()), h.PowerOn(t.Context())) }, true)
}

// TestInstantRestoreOfAStoppedGuest stops a guest while its disks are streamed. It must start again without waiting for them,
// and must become protected while it is stopped, also after a crash of the agent.
func TestInstantRestoreOfAStoppedGuest(t *testing.T) {
	b, image, release := backUpLargeGuest(t)
	vmctl := func(args ...string) {
		t.Helper()
		_, err := b.A.RunVmctl(t.Context(), append(args, lab.GuestName)...)
		b.must(err)
	}
	await := func(what string, isReached func(api.VM) bool) api.VM {
		t.Helper()
		v, err := b.A.WaitForGuestState(t.Context(), 3*time.Minute, func(v api.VM) error {
			if !isReached(v) {
				return fmt.Errorf("no %s: %s, streaming %+v", what, v.State, v.Filling)
			}
			return nil
		})
		b.must(err)
		return v
	}
	killAndAwaitStream := func() {
		t.Helper()
		vmctl("vm", "kill")
		await("progress", func(v api.VM) bool { return v.State == "stopped" && v.Filling != nil && v.Filling.Progress > 0.5 })
	}
	for range 2 { // the second removal interrupts the stream
		vmctl("vm", "rm", "--force")
		b.recorder.ExpectSnapshotRestore()
		vmctl("backup", "restore", "--instant")
		killAndAwaitStream()
	}
	vmctl("vm", "start")
	killAndAwaitStream()
	b.must(errors.Join(b.A.KillAgent(), b.A.StartAgent(t.Context())))
	release()
	v := await("replica", func(v api.VM) bool {
		return v.Filling == nil && v.State == "stopped" && v.Protection.Level == "resume" && v.Redundancy != nil && v.Redundancy.ReplicaCurrent
	})
	const unwritten = "driver=raw,offset=16M,file.driver=%s,file.file.filename=%s" // the guest writes to the disk's start
	compare := exec.Command("qemu-img", "compare", "-U", "--image-opts", fmt.Sprintf(unwritten, "raw", image), fmt.Sprintf(unwritten, "qcow2", v.Disks[1].Path))
	if out, err := compare.CombinedOutput(); err != nil {
		t.Errorf("compare the restored disk with its image: %v: %s", err, out)
	}
}

// backUpLargeGuest backs a guest up whose second disk is a copy of image. The data at the end of that disk cannot be read from the
// target until release is called, so no restore completes earlier.
func backUpLargeGuest(t *testing.T) (_ *testbed, image string, release func()) {
	image = filepath.Join(t.TempDir(), "large.raw")
	file, err := os.Create(image)
	if err != nil {
		t.Fatal(err)
	}
	end := make([]byte, 32<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(end)
	for at := int64(16 << 20); at < 4<<30; at += 16 << 20 {
		if _, err := file.WriteAt([]byte{1}, at); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := file.WriteAt(end, 4<<30-int64(len(end))); err != nil || file.Close() != nil {
		t.Fatal(err)
	}
	b := newTestbed(t, "--protection", "resume", "--disk", "4G,image="+image+",format=qcow2")
	target := filepath.Join(t.TempDir(), "nas")
	b.must(os.Mkdir(target, 0o700))
	_, err = b.A.RunVmctl(t.Context(), "backup", "target", "add", "nas", "dir:"+target)
	b.must(err)
	packs := backUpInOwnPacks(b, target, end)
	b.waitForSteps(20)
	b.runBackup(b.A, "--no-memory")

	for _, pack := range packs { // a missing pack would count as damage, and not as an outage
		b.must(errors.Join(os.Rename(pack, pack+"-away"), os.Mkdir(pack, 0o700)))
	}
	return b, image, func() {
		for _, pack := range packs {
			b.must(errors.Join(os.Remove(pack), os.Rename(pack+"-away", pack)))
		}
	}
}

// backUpInOwnPacks stores data in an empty target, and returns its packs. Later backups refer to them.
func backUpInOwnPacks(b *testbed, target string, data []byte) []string {
	image := filepath.Join(b.t.TempDir(), "data.raw")
	b.must(os.WriteFile(image, data, 0o600))
	for _, command := range []string{
		"vm create data --memory 32M --protection none --disk image=" + image, "backup run data", "vm rm data --force",
	} {
		_, err := b.A.RunVmctl(b.t.Context(), strings.Fields(command)...)
		b.must(err)
	}

	packs, err := filepath.Glob(filepath.Join(target, "packs", "*", "*"))
	b.must(err)
	return packs
}

// instantRestore runs an instant restore and interrupts it with cut. boots tells whether the
// interruption reboots the guest.
func instantRestore(t *testing.T, cut func(*lab.Host) error, boots bool) {
	b, _, release := backUpLargeGuest(t)
	_, err := b.A.RunVmctl(t.Context(), "backup", "restore", lab.GuestName, "--instant")
	if err == nil || !strings.Contains(err.Error(), "the guest still exists") {
		t.Errorf("instant restore of an existing guest: got %v, want a refusal", err)
	}
	_, err = b.A.RunVmctl(t.Context(), "vm", "rm", lab.GuestName, "--force")
	b.must(err)

	b.recorder.ExpectSnapshotRestore()
	began := time.Now()
	out, err := b.A.RunVmctl(t.Context(), "backup", "restore", lab.GuestName, "--instant")
	b.must(err)
	t.Logf("%v after the command: %s", time.Since(began).Round(time.Millisecond), out)
	runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, began, time.Minute)
	b.must(err)
	t.Logf("first guest output %v after the command", runPeriod.FirstSeen.Sub(began).Round(time.Millisecond))

	v, err := b.A.GetTestGuest(t.Context())
	b.must(err)
	if v.UUID != b.vm.UUID {
		t.Errorf("the UUID changed from %s to %s", b.vm.UUID, v.UUID)
	}
	if v.Filling == nil || v.Filling.Progress >= 1 || v.Protection.Level != "none" {
		t.Fatalf("during block streaming: %+v, protection %s", v.Filling, v.Protection.Level)
	}
	t.Logf("%.0f %% had been streamed by then", 100*v.Filling.Progress)
	for _, c := range [][]string{
		{"snapshot", "create", lab.GuestName}, {"vm", "disk", "resize", lab.GuestName, "disk0", "+1G"},
		{"vm", "set", lab.GuestName, "--protection", "restart"}, {"migrate", lab.GuestName},
	} {
		if _, err := b.A.RunVmctl(t.Context(), c...); err == nil || !strings.Contains(err.Error(), "its disks are still being streamed") {
			t.Errorf("%q: %v", c, err)
		}
	}
	b.waitForAlarm(b.A, "backup-needed", true)
	if boots {
		b.recorder.ExpectSnapshotRestore()
	}
	interrupted := time.Now()
	b.must(cut(b.A))
	release()
	if boots {
		runPeriod, err = b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, interrupted, time.Minute)
		b.must(err)
	}
	v, err = b.A.WaitForGuestState(t.Context(), 3*time.Minute, func(v api.VM) error {
		if v.Filling != nil {
			return errors.New("its disks are not here")
		}
		return lab.ReplicaSynced(v)
	})
	b.must(err)
	b.waitForAlarm(b.A, "backup-needed", false)
	for _, d := range v.Disks {
		if info, err := (disk.QEMUImg{}).Info(t.Context(), d.Path); err != nil || info.Backing != "" {
			t.Errorf("disk %s has the backing file %q: %v", d.Name, info.Backing, err)
		}
	}
	if last, _, _ := b.recorder.LastGuestStatus(); last.Token != runPeriod.BootID || last.Broken {
		t.Errorf("the run period was %+v at first and is now %+v", runPeriod, last)
	}
	found, err := b.A.VerifyRunningGuestDisks(t.Context(), v.UUID)
	b.must(err)
	t.Logf("the guest's disks: %s", found)
}

// writeSparseImage creates a sparse raw image of size bytes, with used bytes of random data spread
// evenly over it.
func writeSparseImage(t *testing.T, size, used int64) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "sparse.raw")
	file, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	const pieces = 32
	part, random := make([]byte, used/pieces), rand.NewChaCha8([32]byte{})
	for i := range int64(pieces) {
		_, _ = random.Read(part)
		if _, err := file.WriteAt(part, (i+1)*size/pieces-int64(len(part))); err != nil {
			t.Fatal(err)
		}
	}
	return path
}

// addS3Target starts an S3 server on the lab's network switch and adds it as the backup target
// "cloud".
func (b *testbed) addS3Target() {
	b.t.Helper()
	dir, clients := b.t.TempDir(), b.SwitchNetNamespace()
	server, err := s3test.Start(b.t.Context(), dir, s3test.Network{
		Address: lab.SwitchAddr, CommandPrefix: []string{"ip", "netns", "exec", clients},
		Dial: func(ctx context.Context, network, address string) (conn net.Conn, err error) {
			err = lab.RunInNetNamespace(clients, func() error { conn, err = new(net.Dialer).DialContext(ctx, network, address); return err })
			return conn, err
		},
	})
	b.must(err)
	b.t.Cleanup(func() {
		if err := server.Close(); err != nil {
			b.t.Error(err)
		}
	})
	credentials := filepath.Join(dir, "credentials")
	b.must(os.WriteFile(credentials, fmt.Appendf(nil, "AWS_ACCESS_KEY_ID=%s\nAWS_SECRET_ACCESS_KEY=%s\n", s3test.AccessKey, s3test.SecretKey), 0o600))
	_, err = b.A.RunVmctl(b.t.Context(), "backup", "target", "add", "cloud", "s3:"+server.URL+"/"+s3test.Bucket+"/site", "--credentials", credentials)
	b.must(err)
}

// TestInstantRestoreFromABucket checks an instant restore of a large disk from S3. The guest must
// boot about as fast as from a local disk, or resume with its memory, and must be protected again
// once all data has been streamed.
func TestInstantRestoreFromABucket(t *testing.T) {
	b := newTestbed(t, "--protection", "resume", "--disk", "image="+writeSparseImage(t, 20<<30, 128<<20)+",format=qcow2")
	b.addS3Target()
	b.waitForSteps(20)
	backup, at := b.runBackup(b.A)
	timeStart := func(args ...string) (lab.GuestRunPeriod, time.Duration) {
		b.t.Helper()
		b.recorder.ExpectSnapshotRestore()
		began := time.Now()
		out, err := b.A.RunVmctl(t.Context(), args...)
		b.must(err)
		commandTime := time.Since(began)
		runPeriod, err := b.recorder.WaitForGuestRunningOn(t.Context(), b.A.Name, began, time.Minute)
		b.must(err)
		t.Logf("%v until the command returned, %v until the guest's first output: %s",
			commandTime.Round(time.Millisecond), runPeriod.FirstSeen.Sub(began).Round(time.Millisecond), out)
		return runPeriod, runPeriod.FirstSeen.Sub(began)
	}
	remove := func() {
		b.t.Helper()
		_, err := b.A.RunVmctl(t.Context(), "vm", "rm", lab.GuestName, "--force")
		b.must(err)
	}
	_, err := b.A.RunVmctl(t.Context(), "vm", "kill", lab.GuestName)
	b.must(err)
	_, localBoot := timeStart("vm", "start", lab.GuestName)
	remove()
	_, instantBoot := timeStart("backup", "restore", lab.GuestName, "--instant", "--no-memory")
	if instantBoot > 2*localBoot+5*time.Second {
		t.Errorf("the guest's first output took %v, compared with %v from a local disk", instantBoot, localBoot)
	}
	remove()
	began := time.Now()
	runPeriod, _ := timeStart("backup", "restore", lab.GuestName, "--instant")
	if runPeriod.BootID != b.initial.Token || runPeriod.FirstStep < at || runPeriod.FirstStep > at+5 {
		t.Errorf("the guest resumed with %+v; the backup has counter %d", runPeriod, at)
	}
	v, err := b.A.WaitForGuestState(t.Context(), 5*time.Minute, func(v api.VM) error {
		if v.Filling != nil {
			return errors.New("its disks are not here")
		}
		return lab.ReplicaSynced(v)
	})
	b.must(err)
	t.Logf("protected %v after the command", time.Since(began).Round(time.Second))
	if v.UUID != b.vm.UUID {
		t.Errorf("the UUID changed from %s to %s", b.vm.UUID, v.UUID)
	}
	var used int64
	for _, d := range v.Disks {
		info, err := os.Stat(d.Path)
		b.must(err)
		used += info.Sys().(*syscall.Stat_t).Blocks * 512
	}
	t.Logf("the disks use %d MiB, the backup has %d MiB", used>>20, backup.Bytes>>20)
	if used > backup.Bytes*5/4 {
		t.Errorf("the disks are not sparse: %d bytes allocated for a backup of %d", used, backup.Bytes)
	}
	found, err := b.A.VerifyRunningGuestDisks(t.Context(), v.UUID)
	b.must(err)
	t.Logf("the guest's disks: %s", found)
}
