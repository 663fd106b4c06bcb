//go:build long

package faults

import (
	"bytes"
	"crypto/md5"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/drive"
)

func runOnDrives(t *testing.T, name, level, lease string, reproduce func(driveSite) string) {
	t.Run(name, func(t *testing.T) {
		runFaults(t, unprepared, onDrives(name, level, lease, reproduce))
	})
}

// TestOutageAtEachLevel is TestOnlyThePeerReturns for the other levels, and for a peer that outlives
// the owner by less than a lease.
func TestOutageAtEachLevel(t *testing.T) {
	for _, level := range []string{"restart", "resume", "ft"} {
		if level != "restart" {
			runOnDrives(t, level+" at once", level, "2s", outage(0))
		}
		runOnDrives(t, level+" seconds apart", level, "5s", outage(2*time.Second))
	}
}

// TestReplicaStaysInOrder watches both drives under a writing guest. What a drive holds at a moment is
// what a power cut can leave, so no page may ever be newer than the log.
func TestReplicaStaysInOrder(t *testing.T) {
	for _, level := range []string{"restart", "resume", "ft"} {
		runOnDrives(t, level, level, "6s", func(d driveSite) string {
			w := d.startWriter("conv=fsync")
			_, err := d.A.WaitForGuestState(d.t.Context(), defaultTimeout, lab.ReplicaSyncedSince(time.Now()))
			d.must(err)
			readers := map[*lab.Host]func(block int) int{}
			for h, pool := range d.pools {
				readers[h] = d.driveReader(pool)
				d.must(pool.SetSpeed(drive.Speed{Latency: 4 * time.Millisecond}))
			}
			first, began := readers[d.B](logBlock), time.Now()
			for ; time.Since(began) < 10*time.Second; time.Sleep(2 * time.Millisecond) {
				for h, read := range readers {
					newest := 0
					for _, block := range pageBlocks { // before the log, which only grows
						newest = max(newest, read(block))
					}
					if log := read(logBlock); newest > log {
						return fmt.Sprintf("on the drive of %s, a page is newer than the log: records %d and %d", h.Name, newest, log)
					}
				}
			}
			if last := readers[d.B](logBlock); last < first+len(pageBlocks) {
				return fmt.Sprintf("the peer's drive went only from record %d to %d, of %d", first, last, w.repliesBefore(time.Now()))
			}
			return ""
		})
	}
}

// driveReader returns a function that reads the number in one of the writer's blocks from the drive
// itself, past the host's page cache.
func (d driveSite) driveReader(pool *drive.Drive) func(block int) int {
	var disk string
	d.must(filepath.WalkDir(pool.MountPoint(), func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Name() == filepath.Base(d.guest.Disks[0].Path) {
			disk = path
		}
		return nil // the agent may remove its other files meanwhile
	}))
	file, err := os.Open(disk)
	d.must(err)
	defer file.Close()
	d.must(file.Sync())
	offsets := map[int]int64{}
	for _, block := range append([]int{logBlock}, pageBlocks...) {
		const fibmap = 1
		place := int32(block)
		if _, _, errno := unix.Syscall(unix.SYS_IOCTL, file.Fd(), fibmap, uintptr(unsafe.Pointer(&place))); errno != 0 || place == 0 {
			d.t.Fatalf("block %d of %s has no place on the drive: %v", block, disk, errno)
		}
		offsets[block] = int64(place) * 4096
	}
	image, err := os.Open(pool.Image())
	d.must(err)
	d.t.Cleanup(func() { image.Close() })
	return func(block int) int {
		// A read that overlaps the drive's write can mix two numbers, so read until two agree.
		text, again := make([]byte, 16), make([]byte, 16)
		for first := true; first || !bytes.Equal(text, again); first = false {
			copy(again, text)
			_, err := image.ReadAt(text, offsets[block])
			d.must(err)
		}
		n, err := strconv.Atoi(string(bytes.TrimSpace(text)))
		d.must(err)
		return n
	}
}

// fillDisk makes the guest write and flush the first MiBs of its disk, and returns what it wrote.
func (d driveSite) fillDisk(mib int) []byte {
	script := `echo payment >/one; for i in $(seq 17); do cat /one /one >/two; mv /two /one; done; ` +
		`for i in $(seq %d); do cat /one; done | dd of=/dev/vda bs=1M iflag=fullblock conv=fsync 2>/dev/null; echo $?`
	if status := d.mustRun(fmt.Sprintf(script, mib)); status != "0" {
		d.t.Fatalf("dd exits with %q", status)
	}
	written := bytes.Repeat([]byte("payment\n"), mib<<17)
	if d.checkDisk(written) != "" {
		d.t.Fatal("the guest does not read back what it has written")
	}
	return written
}

const lacksData = "the guest has booted without data that it had flushed"

func (d driveSite) checkDisk(want []byte) string {
	sum := d.mustRun(fmt.Sprintf("dd if=/dev/vda bs=1M count=%d 2>/dev/null | md5sum", len(want)>>20))
	if !strings.HasPrefix(sum, fmt.Sprintf("%x", md5.Sum(want))) {
		return lacksData
	}
	return ""
}

// TestSecondPowerCut gives the peer a drive that needs ten seconds for what the guest writes. The
// owner loses power after the guest's flush, and the peer does when it has had time to take over.
func TestSecondPowerCut(t *testing.T) {
	for name, ownerReturns := range map[string]bool{"both return": true, "the peer returns": false} {
		runOnDrives(t, name, "restart", "2s", func(d driveSite) string {
			ctx := d.t.Context()
			d.must(d.pools[d.B].SetSpeed(drive.Speed{WriteRate: 600_000}))
			want := d.fillDisk(6)
			_, err := d.A.WaitForGuestState(ctx, 0, lab.ReplicaSynced)
			d.must(err)
			d.must(lab.PowerCutAtOnce(ctx, d.A))
			time.Sleep(5 * time.Second)
			d.must(lab.PowerCutAtOnce(ctx, d.B))
			d.must(d.pools[d.B].SetSpeed(drive.Speed{}))
			returning := []*lab.Host{d.B}
			if ownerReturns {
				returning = d.Nodes()
			}
			if problem := d.powerOn(returning...); problem != "" {
				return problem
			}
			return d.checkDisk(want)
		})
	}
}

// TestDiscardFreesSpace discards most of what a protected guest has written. Both pools get the space
// back, the guest stays protected, and after a failover it finds the rest, and zeroes.
func TestDiscardFreesSpace(t *testing.T) {
	const written, kept, notFreed = 33, 1, "has got back only"
	for _, level := range []string{"restart", "resume"} {
		runOnDrives(t, level, level, "2s", func(d driveSite) string {
			ctx := d.t.Context()
			want := d.fillDisk(written)
			clear(want[kept<<20:])
			_, err := d.A.WaitForGuestState(ctx, defaultTimeout, lab.ReplicaSyncedSince(time.Now()))
			d.must(err)
			before := map[*lab.Host]int64{d.A: d.freeMiB(d.A), d.B: d.freeMiB(d.B)}
			began := time.Now()
			if status := d.mustRun(fmt.Sprintf("blkdiscard -o %d /dev/vda && sync /dev/vda; echo $?", kept<<20)); status != "0" {
				return "blkdiscard exits with " + status
			}
			lapse := ""
			problem := d.eventually(time.Minute, func() string {
				if v, err := d.A.WaitForGuestState(ctx, 0, lab.ReplicaSynced); err != nil || v.Protection.Now != level {
					lapse = fmt.Sprintf("the protection fell to %q: %v", v.Protection.Now, err)
				}
				for _, h := range d.Nodes() {
					if freed := d.freeMiB(h) - before[h]; freed < written-kept-4 {
						return fmt.Sprintf("host %s %s %d of %d MiB", h.Name, notFreed, freed, written-kept)
					}
				}
				return ""
			})
			d.must(d.A.API().Events(ctx, api.EventFilter{VM: lab.GuestName, Since: began}, func(e api.Event) error {
				if e.Kind == "unprotected" {
					lapse = e.Message
				}
				return nil
			}))
			if problem != "" || lapse != "" {
				return strings.TrimSpace(problem + " " + lapse)
			}
			_, err = d.A.WaitForGuestState(ctx, defaultTimeout, lab.ReplicaSyncedSince(time.Now()))
			d.must(err)
			d.must(lab.PowerCutAtOnce(ctx, d.A))
			if problem := d.awaitShell(); problem != "" {
				return problem
			}
			return d.checkDisk(want)
		})
	}
}

// TestMigrationAfterDiscard migrates a guest while the peer is still freeing the space of its discards.
func TestMigrationAfterDiscard(t *testing.T) {
	runFaults(t, unprepared, onDrives("resume", "restart", "6s", func(d driveSite) string {
		if out := d.mustVmctl(d.A, "vm", "set", lab.GuestName, "--protection", "resume"); !strings.Contains(out, "until its memory has been copied") {
			return "the change of level warns of nothing: " + out
		}
		d.fillDisk(60)
		_, err := d.A.WaitForGuestState(d.t.Context(), defaultTimeout, lab.ReplicaSyncedSince(time.Now()))
		d.must(err)
		d.mustVmctl(d.A, "vm", "set", lab.GuestName, "--resync-rate", "1M")
		d.mustRun("blkdiscard /dev/vda; echo")
		d.mustVmctl(d.A, "migrate", lab.GuestName)
		v, err := d.B.GetTestGuest(d.t.Context())
		d.must(err)
		var stat unix.Stat_t
		if d.must(unix.Stat(v.Disks[0].Path, &stat)); stat.Blocks*512 > 1<<20 {
			return fmt.Sprintf("the new owner's disk takes %d bytes", stat.Blocks*512)
		}
		return ""
	}))
}

// TestSilentGuestIsAnnounced boots a guest that sends nothing by itself on the peer. Its client knows its MAC address
// and sends no ARP broadcast, so only an announcement tells the bridges where the guest is.
func TestSilentGuestIsAnnounced(t *testing.T) {
	runOnDrives(t, "restart", "restart", "2s", func(d driveSite) string {
		d.mustRun("ping -c 1 -W 1 10.77.0.99 >/dev/null; echo") // from its ARP request, the peer's bridge learns that the guest is elsewhere
		d.must(exec.Command("ip", "-netns", d.SwitchNetNamespace(), "neigh", "change", lab.GuestAddr, "dev", "sw0", "nud", "permanent").Run())
		d.must(lab.PowerCutAtOnce(d.t.Context(), d.A))
		return d.awaitShell()
	})
}

// TestHungDiscard lets the owner's pool hang in a discard, which the agent carries out for QEMU. The guest has no other
// request in flight, and must fail over all the same.
func TestHungDiscard(t *testing.T) {
	runFaults(t, func(s *site) { s.must(s.A.WriteAgentConfig("disk-timeout: 5s\n")) },
		onDrives("restart", "restart", "6s", func(d driveSite) string {
			d.fillDisk(4)
			pool := d.pools[d.A].MountPoint()
			d.must(exec.Command("fsfreeze", "--freeze", pool).Run())
			defer func() { d.must(exec.Command("fsfreeze", "--unfreeze", pool).Run()) }()
			conn, err := d.send("blkdiscard -o 1048576 -l 1048576 /dev/vda")
			d.must(err)
			defer conn.Close()
			problem := d.eventually(time.Minute, func() string {
				if d.B.ActiveQEMUPID(d.t.Context(), d.guest.UUID) == 0 {
					return "the guest does not fail over"
				}
				return ""
			})
			if problem != "" {
				return problem
			}
			return d.awaitShell()
		}))
}

// freeMiB returns the free space in a host's pool.
func (d driveSite) freeMiB(h *lab.Host) int64 {
	var stat unix.Statfs_t
	d.must(unix.Statfs(d.pools[h].MountPoint(), &stat))
	return int64(stat.Bfree) * stat.Bsize >> 20
}

// TestOnlyThePeerReturns cuts the power of the whole site. The guest boots on the peer with every
// write that it has flushed.
func TestOnlyThePeerReturns(t *testing.T) {
	runFaults(t, unprepared, onDrives("restart, at once", "restart", "2s", outage(0)))
}
