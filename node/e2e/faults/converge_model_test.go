package faults

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// writerCode is a boot sector that stands in for an operating system. On every timer tick it writes
// a counter to one of sectors 1 to 64 of its disk, and ejects the PCI devices that QEMU wants to
// unplug.
var writerCode = []byte{
	0x31, 0xc0, 0x8e, 0xd8, 0xfb, // xor ax, ax; mov ds, ax; sti
	0x66, 0xff, 0x06, 0x00, 0x7e, // again: inc dword [counter]
	0xa0, 0x00, 0x7e, 0x24, 0x3f, 0x40, // mov al, [counter]; and al, 63; inc ax
	0xbe, 0x00, 0x7d, 0x88, 0x44, 0x08, // mov si, request; mov [si+8], al
	0xb4, 0x43, 0xb0, 0x00, 0xb2, 0x80, 0xcd, 0x13, // int 13h: extended write to the first disk
	0x66, 0xb9, 0x04, 0x00, 0x00, 0x00, // mov ecx, 4
	0x67, 0x66, 0x8d, 0x41, 0xff, // bus: lea eax, [ecx-1]
	0xba, 0xd0, 0x0c, 0x66, 0xef, // select the bus in the ACPI hotplug controller
	0xb2, 0xc4, 0x66, 0xed, // read the slots to unplug
	0xb2, 0xc8, 0x66, 0xef, // eject them
	0xe2, 0xec, // loop bus
	0xf4, 0xeb, 0xca, // hlt; jmp again
}

const (
	sector     = 512
	writtenEnd = 65 * sector // the guest writes from sector 1 up to this offset
	diskStep   = 1 << 20
	// settleTimeout limits the wait for an operation to take effect on a loaded machine.
	settleTimeout = 45 * time.Second
)

// modelDisk is the expected content of a disk. data is never modified in place, because snapshots
// share it.
type modelDisk struct {
	name string
	data []byte
}

type modelSnapshot struct {
	name   string
	host   *lab.Host
	disks  []modelDisk
	memory bool
}

// modelGuest runs operations on a real guest and maintains a model of the expected result.
type modelGuest struct {
	*site
	name        string
	random      *rand.ChaCha8
	owner, peer *lab.Host
	peerDown    bool
	running     bool
	level       string
	disks       []modelDisk
	snapshots   []modelSnapshot
}

// formWithRestartSafeLease forms a cluster whose leases outlast an agent restart.
func formWithRestartSafeLease(s *site) {
	s.must(s.FormCluster(s.t.Context()))
	_, err := s.A.RunVmctl(s.t.Context(), "ha", "timing", "20s")
	s.must(err)
}

// newModelGuest starts a protected guest on host a that writes to its disk continuously.
func newModelGuest(s *site, name string) *modelGuest {
	s.t.Helper()
	g := &modelGuest{site: s, name: name, random: rand.NewChaCha8([32]byte{}), owner: s.A, peer: s.B, running: true, level: "resume"}
	data := g.randomData(2 * diskStep)
	clear(data[:writtenEnd])
	copy(data, writerCode)
	copy(data[0x100:], []byte{16, 0, 1, 0, 0x00, 0x7e}) // disk address packet: one sector, from the counter's address
	data[510], data[511] = 0x55, 0xaa
	g.disks = []modelDisk{{"disk0", data}}
	s.startSmallGuest(s.A, name, "--protection", g.level, "--disk", "image="+s.writeFile(name+".raw", string(data)))
	s.awaitProtected(s.A, name)
	return g
}

func (g *modelGuest) randomData(size int) []byte {
	data := make([]byte, size)
	_, _ = g.random.Read(data)
	return data
}

// awaitsLease reports whether a command was refused because no other voter confirms the guest's lease.
func awaitsLease(out string) bool {
	return strings.Contains(out, "nor the third vote confirms") || strings.Contains(out, "nor the witness confirms")
}

// mustRun runs a vmctl command on the owner and fails the test on error. It retries in only two
// cases:
//   - vmctl says to try again.
//   - The peer is down and the owner's restarted agent still waits for its first lease.
func (g *modelGuest) mustRun(args ...string) {
	g.t.Helper()
	var out string
	var code int
	_ = lab.Eventually(g.t.Context(), settleTimeout, func() error {
		out, code = g.vmctl(g.owner, args...)
		if code != 0 && (strings.Contains(out, "Try again") || g.peerDown && awaitsLease(out)) {
			return errors.New(out)
		}
		return nil
	})
	if code != 0 {
		g.t.Fatalf("on %s: vmctl %s: exit %d: %s\n%s", g.owner.Name, strings.Join(args, " "), code, out, g.logs())
	}
}

func (g *modelGuest) logs() string {
	return fmt.Sprintf("log of a:\n%s\nlog of b:\n%s", lab.TailFile(g.A.AgentLogPath(), 25), lab.TailFile(g.B.AgentLogPath(), 25))
}

func (g *modelGuest) resize(i, extraBytes int) {
	d := &g.disks[i]
	g.mustRun("vm", "disk", "resize", g.name, d.name, fmt.Sprintf("+%dK", extraBytes>>10))
	d.data = slices.Concat(d.data, make([]byte, extraBytes))
}

func (g *modelGuest) add(name, format string, size int) {
	data := g.randomData(size)
	g.mustRun("vm", "disk", "add", g.name, fmt.Sprintf("image=%s,name=%s,format=%s", g.writeFile("added.raw", string(data)), name, format))
	g.disks = append(g.disks, modelDisk{name, data})
}

// attach adds a user-supplied raw file on the owner's host as a path= disk.
func (g *modelGuest) attach(name string, size int) {
	dir, err := os.MkdirTemp(g.owner.Dir(), "user-")
	g.must(err)
	data, path := g.randomData(size), filepath.Join(dir, "own.raw")
	g.must(os.WriteFile(path, data, 0o600))
	g.mustRun("vm", "disk", "add", g.name, fmt.Sprintf("path=%s,name=%s,format=raw", path, name))
	g.disks = append(g.disks, modelDisk{name, data})
}

func (g *modelGuest) remove(i int) {
	g.mustRun("vm", "disk", "rm", "--delete", g.name, g.disks[i].name)
	g.disks = slices.Delete(g.disks, i, i+1)
}

// relocate moves disk i to a directory on the owner, or back to the default directory.
func (g *modelGuest) relocate(i int, dir, format string) {
	if dir != api.DefaultDirectory {
		dir = filepath.Join(g.owner.Dir(), dir)
		g.must(os.MkdirAll(dir, 0o755))
	}
	g.mustRun("vm", "disk", "move", "--force", "--format", format, g.name, g.disks[i].name, dir)
}

func (g *modelGuest) snapshot(memory bool) {
	name := fmt.Sprint("s", len(g.snapshots))
	g.mustRun("snapshot", "create", fmt.Sprint("--no-memory=", !memory), g.name, name)
	g.snapshots = append(g.snapshots, modelSnapshot{name, g.owner, slices.Clone(g.disks), memory && g.running})
}

func (g *modelGuest) restore(i int) {
	from := g.snapshots[i]
	if from.host != g.owner {
		g.awaitPeer()
	}
	g.mustRun("snapshot", "restore", "--discard-current", g.name, from.name)
	g.disks, g.running = slices.Clone(from.disks), g.running || from.memory
}

func (g *modelGuest) migrate() {
	g.awaitPeer()
	g.mustRun("migrate", g.name)
	g.owner, g.peer = g.peer, g.owner
}

func (g *modelGuest) protect(level string) {
	g.mustRun("vm", "set", g.name, "--protection", level)
	g.level = level
}

func (g *modelGuest) stop() {
	g.mustRun("vm", "stop", "--timeout", "1ms", g.name)
	g.running = false
}

func (g *modelGuest) start() {
	g.mustRun("vm", "start", g.name)
	g.running = true
}

// losePeer kills the peer's agent or, if powerCut is set, cuts the power of the peer's host.
func (g *modelGuest) losePeer(powerCut bool) {
	g.t.Logf("# %s goes down, power cut: %t", g.peer.Name, powerCut)
	if g.peerDown = true; powerCut {
		g.must(g.peer.PowerCut(g.t.Context()))
	} else {
		g.must(g.peer.KillAgent())
	}
}

func (g *modelGuest) regainPeer() {
	if g.peerDown {
		g.t.Logf("# %s comes back", g.peer.Name)
		g.must(g.peer.PowerOn(g.t.Context()))
		g.peerDown = false
	}
}

// awaitPeer brings the peer back if it is down, and waits until the owner can reach it.
func (g *modelGuest) awaitPeer() {
	g.regainPeer()
	g.must(lab.Eventually(g.t.Context(), settleTimeout, func() error {
		cluster, err := g.owner.API().Cluster(g.t.Context())
		if err == nil && slices.ContainsFunc(cluster.Members, func(m api.Member) bool { return m.Name == g.peer.Name && !m.Reachable }) {
			err = errors.New("the peer is not reachable")
		}
		return err
	}))
}

func (g *modelGuest) killAndRestartAgent(h *lab.Host) {
	g.t.Logf("# the agent of %s is killed and started", h.Name)
	g.restartAgent(h, func() {})
}

// checkConverged starts and protects the guest if necessary. Both nodes must then report PROTECTED,
// the owner's disks must match the model, and the replica must be identical to them. It returns a
// description of the problem, or "".
func (g *modelGuest) checkConverged() string {
	g.t.Helper()
	g.regainPeer()
	if g.level == "none" {
		g.protect("resume")
	}
	if !g.running {
		g.start()
	}
	var v api.VM
	if problem := g.eventually(settleTimeout, func() string {
		var err error
		if v, err = g.owner.API().VM(g.t.Context(), g.name); err == nil {
			err = lab.ReplicaSynced(v)
		}
		for _, h := range []*lab.Host{g.owner, g.peer} {
			if status, statusErr := h.API().Status(g.t.Context()); err == nil && (statusErr != nil || !status.Protected) {
				err = errors.Join(fmt.Errorf("%s says NOT PROTECTED: %s", h.Name, status.Summary), statusErr)
			}
		}
		if err == nil && !bytes.ContainsFunc(g.read(v.Disks[0])[sector:writtenEnd], func(r rune) bool { return r != 0 }) {
			err = errors.New("the guest has not written to its disk")
		}
		if err != nil {
			return err.Error()
		}
		return ""
	}); problem != "" {
		return problem + "\n" + g.logs()
	}
	g.mustRun("vm", "pause", g.name)
	defer g.mustRun("vm", "unpause", g.name)
	return g.compareDisks(v)
}

func (g *modelGuest) compareDisks(v api.VM) string {
	images := g.replicaImages()
	if len(v.Disks) != len(g.disks) || len(images) != len(g.disks) {
		return fmt.Sprintf("want %d disks; the owner has %v, the replica %v", len(g.disks), v.Disks, images)
	}
	for i, d := range g.disks {
		got, want := g.read(v.Disks[i]), slices.Clone(d.data)
		if i == 0 {
			copy(want[sector:writtenEnd], got[sector:])
		}
		if v.Disks[i].Name != d.name || !bytes.Equal(got, want) {
			return fmt.Sprintf("the owner has other data: %v has %d bytes, %s should have %d", v.Disks[i], len(got), d.name, len(want))
		}
		if !slices.ContainsFunc(images, func(path string) bool { return bytes.Equal(g.read(api.DiskFile{Path: path}), got) }) {
			return fmt.Sprintf("none of the replica's images %v equals disk %s", images, d.name)
		}
	}
	files, err := filepath.Glob(filepath.Join(g.peer.StateDir(), "guests", v.UUID, "disks", "*"))
	g.must(err)
	for _, path := range files {
		if !slices.Contains(images, strings.TrimSuffix(path, ".undo")) {
			return fmt.Sprintf("%s is left beside the replica's images %v", path, images)
		}
	}
	return ""
}

// replicaImages returns the disk images that the peer's agent has open. It assumes that the cluster
// has only one guest.
func (g *modelGuest) replicaImages() (images []string) {
	links, err := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", g.peer.AgentProcess().Pid))
	g.must(err)
	for _, link := range links {
		if path, err := os.Readlink(link); err == nil && filepath.Ext(path) == ".raw" && !slices.Contains(images, path) {
			images = append(images, path)
		}
	}
	return images
}

// read returns the guest-visible content of a disk.
func (g *modelGuest) read(d api.DiskFile) []byte {
	if d.Format == "qcow2" {
		raw := filepath.Join(g.dir, "converted")
		if out, err := exec.CommandContext(g.t.Context(), "qemu-img", "convert", "-U", "-f", d.Format, "-O", "raw", d.Path, raw).CombinedOutput(); err != nil {
			g.t.Fatalf("read %s: %v: %s", d.Path, err, out)
		}
		d.Path = raw
	}
	data, err := os.ReadFile(d.Path)
	g.must(err)
	return data
}

// finish checks that the guest's disks and replica match the model, and removes the guest.
func (g *modelGuest) finish() string {
	g.t.Helper()
	problem := g.checkConverged()
	g.mustRun("vm", "rm", "--force", g.name)
	return problem
}
