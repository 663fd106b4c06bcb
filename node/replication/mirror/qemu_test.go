package mirror

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"vmctl/ha/wire"
	"vmctl/node/replication/undo"
	"vmctl/store/needtest"
	"vmctl/vm/nbd"
	"vmctl/vm/wait/waittest"
)

const qemuDisk = 32 << 20

// machine is a QEMU without a guest OS. Tests write to its disk through the monitor, using the
// guest device's block backend.
type machine struct {
	t     *testing.T
	dir   string
	image string
	pid   int
	conn  net.Conn
	in    *json.Decoder
}

func startQemu(t *testing.T) *machine {
	t.Helper()
	needtest.QEMU(t)
	dir := t.TempDir()
	m := &machine{t: t, dir: dir, image: filepath.Join(dir, "disk.raw")}
	must(t, os.WriteFile(m.image, bytes.Repeat([]byte("content before "), 100_000), 0o600))
	must(t, os.Truncate(m.image, qemuDisk))
	socket := filepath.Join(dir, "qmp")
	qemu := exec.Command("qemu-system-x86_64", "-nodefaults", "-no-user-config", "-display", "none",
		"-accel", "tcg", "-machine", "q35", "-m", "32M", "-S", "-qmp", "unix:"+socket+",server=on,wait=off",
		"-blockdev", "driver=file,node-name=f0,discard=unmap,filename="+m.image,
		"-blockdev", "driver=raw,node-name=d0,file=f0,discard=unmap", "-blockdev", "driver=raw,node-name=top0,file=d0,discard=unmap",
		"-device", "virtio-blk-pci,drive=top0,id=vd0")
	qemu.Stderr = os.Stderr
	must(t, qemu.Start())
	m.pid = qemu.Process.Pid
	t.Cleanup(func() {
		_ = qemu.Process.Kill()
		_ = qemu.Wait()
	})
	eventually(t, "qmp socket", func() bool {
		conn, err := net.Dial("unix", socket)
		m.conn = conn
		return err == nil
	})
	t.Cleanup(func() { m.conn.Close() })
	m.in = json.NewDecoder(m.conn)
	m.qmp("qmp_capabilities", "")
	return m
}

// qmp runs a command and returns its result.
func (m *machine) qmp(command, args string) string {
	m.t.Helper()
	if args == "" {
		args = "{}"
	}
	_ = m.conn.SetDeadline(time.Now().Add(30 * time.Second))
	_, err := fmt.Fprintf(m.conn, `{"execute":%q,"arguments":%s}`+"\n", command, args)
	must(m.t, err)
	for {
		var reply map[string]json.RawMessage
		must(m.t, m.in.Decode(&reply))
		if e := reply["error"]; e != nil {
			m.t.Fatalf("%s %s: %s", command, args, e)
		}
		if r := reply["return"]; r != nil {
			return string(r)
		}
	}
}

func (m *machine) io(command string) {
	m.t.Helper()
	out := m.qmp("human-monitor-command", fmt.Sprintf(`{"command-line":%q}`, `qemu-io -d /machine/peripheral/vd0/virtio-backend "`+command+`"`))
	if strings.Contains(out, "failed") || strings.Contains(out, "rror") {
		m.t.Fatalf("%s: %s", command, out)
	}
}

// protect starts the mirror, then exports the disk for the resync.
func (m *machine) protect(socket string) {
	m.t.Helper()
	m.qmp("blockdev-add", fmt.Sprintf(`{"driver":"nbd","node-name":"t0","server":{"type":"unix","path":%q},`+
		`"export":"d0","reconnect-delay":10,"discard":"unmap"}`, socket))
	m.qmp("blockdev-mirror", `{"job-id":"m0","device":"top0","target":"t0","sync":"none","copy-mode":"write-blocking","on-target-error":"stop"}`)
	m.qmp("nbd-server-start", fmt.Sprintf(`{"addr":{"type":"unix","data":{"path":%q}}}`, m.export()))
	m.qmp("block-export-add", `{"type":"nbd","id":"ex0","node-name":"d0","name":"d0","writable":false}`)
}

func (m *machine) export() string { return filepath.Join(m.dir, "exp") }

// writeRandom issues random writes and discards through the guest's device.
func (m *machine) writeRandom(random *rand.Rand, times int) {
	m.t.Helper()
	for range times {
		length := (1 + random.IntN(400)) * 512
		off := random.IntN((qemuDisk-length)/512) * 512
		verb := fmt.Sprintf("write -P %d", 1+random.IntN(255))
		switch random.IntN(8) {
		case 0:
			verb = "write -z -u"
		case 1:
			verb = "discard"
		}
		m.io(fmt.Sprintf("%s %d %d", verb, off, length))
	}
}

var eventually = waittest.Poller{Interval: 2 * time.Millisecond, Timeout: 20 * time.Second}.Until

// noAckTimeout is longer than the monitor waits for a reply. A write that waits for a timeout then fails
// the test, and a slow drive does not.
const noAckTimeout = time.Hour

// protected is a machine with a Replicator and a Receiver.
type protected struct {
	*machine
	owner      *Replicator
	receiver   *Receiver
	replica    *undo.Disk
	socket     string
	ackTimeout time.Duration
	allow      atomic.Bool // whether MarkReplicaOutdated succeeds
	degraded   atomic.Int32
	readGate   sync.RWMutex // while it is locked, a resync cannot begin a read of the live disk
}

// gatedDisk is QEMU's export of the live disk, whose reads a test can hold up.
type gatedDisk struct {
	*nbd.Client
	gate *sync.RWMutex
}

func (d gatedDisk) ReadAt(buf []byte, off int64) (int, error) {
	d.gate.RLock()
	defer d.gate.RUnlock()
	return d.Client.ReadAt(buf, off)
}

func startProtected(t *testing.T, ackTimeout time.Duration) *protected {
	t.Helper()
	p := &protected{machine: startQemu(t), socket: filepath.Join(t.TempDir(), "repl"), ackTimeout: ackTimeout}
	var err error
	p.replica, err = undo.Open(filepath.Join(t.TempDir(), "replica"), qemuDisk)
	must(t, err)
	t.Cleanup(func() { p.replica.Close() })
	p.receiver = NewReceiver(ReceiverOptions{Guest: "g", Disks: map[string]*undo.Disk{"d0": p.replica}}, discardLogger())
	p.allow.Store(true)
	p.serve()
	p.protect(p.socket)
	return p
}

// serve starts the Replicator as the agent does, and returns a function that stops it.
func (p *protected) serve() (stop func()) {
	p.t.Helper()
	var err error
	p.owner, err = New(Options{
		Guest: "g", AckTimeout: p.ackTimeout,
		Disks: []Disk{{Name: "d0", Size: qemuDisk, Socket: p.socket, OpenLiveDisk: func(ctx context.Context) (LiveDiskReader, error) {
			client, err := nbd.Dial(ctx, p.export(), "d0")
			return gatedDisk{client, &p.readGate}, err
		}}},
		MarkReplicaInSync: func(context.Context) error { return nil },
		MarkReplicaOutdated: func(context.Context) error {
			if !p.allow.Load() {
				return fmt.Errorf("witness is away")
			}
			p.degraded.Add(1)
			return nil
		},
	}, discardLogger())
	must(p.t, err)
	listeners, err := p.owner.Listen()
	must(p.t, err)
	ctx, cancel := context.WithCancel(context.Background())
	served := make(chan error, 1)
	go func() { served <- p.owner.Serve(ctx, listeners) }()
	stopped := false
	stop = func() {
		if stopped {
			return
		}
		stopped = true
		cancel()
		if err := <-served; err != nil {
			p.t.Errorf("Serve: %v", err)
		}
	}
	p.t.Cleanup(stop)
	return stop
}

// attach connects owner and peer over a TCP socket.
func (p *protected) attach() *connection {
	p.t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(p.t, err)
	defer listener.Close()
	a, err := net.Dial("tcp", listener.Addr().String())
	must(p.t, err)
	b, err := listener.Accept()
	must(p.t, err)
	c := &connection{owner: wire.NewConn(a, wire.Options{}), peer: &mutableStream{Conn: wire.NewConn(b, wire.Options{})},
		attachErr: make(chan error, 1), serveErr: make(chan error, 1)}
	go func() { c.attachErr <- p.owner.AttachStream(context.Background(), c.owner, ReplicaInfo{}) }()
	go func() { c.serveErr <- p.receiver.Serve(context.Background(), c.peer) }()
	return c
}

func (p *protected) waitInSync() {
	p.t.Helper()
	eventually(p.t, "in sync", func() bool { return p.owner.State().Phase == InSync })
}

// mustBeSame fails the test if the guest's image and the replica differ.
func (p *protected) mustBeSame() {
	p.t.Helper()
	want, err := os.ReadFile(p.image)
	must(p.t, err)
	got := make([]byte, qemuDisk)
	_, err = p.replica.ReadAt(got, 0)
	must(p.t, err)
	if !bytes.Equal(got, want) {
		p.t.Fatal("replica and image differ")
	}
}

func TestQemuSilentPeer(t *testing.T) {
	p := startProtected(t, time.Second)
	c := p.attach()
	p.waitInSync()
	p.allow.Store(false)
	c.peer.silent.Store(true)
	began := time.Now()
	timer := time.AfterFunc(1200*time.Millisecond, func() { p.allow.Store(true) })
	defer timer.Stop()
	p.io("write -P 7 1M 64k")
	if took := time.Since(began); took < 1200*time.Millisecond || p.degraded.Load() != 1 {
		t.Errorf("the write took %v; the replica could be marked outdated after 1.2 s, and was %d times", took, p.degraded.Load())
	}
	p.allow.Store(false) // a second write that waited for the mark would never complete
	p.io("write -P 8 2M 64k")
	p.allow.Store(true)
	p.attach()
	p.waitInSync()
	p.mustBeSame()
}

// QEMU waits for a restarting agent and resends the unanswered writes.
func TestQemuOutlivesTheAgent(t *testing.T) {
	p := startProtected(t, noAckTimeout)
	p.attach()
	p.waitInSync()
	p.io("write -P 1 0 1M")
	p.owner.close() // writes are no longer answered
	done := make(chan struct{})
	go func() {
		defer close(done)
		p.io("write -P 2 64k 1M")
	}()
	time.Sleep(100 * time.Millisecond)
	os.Remove(p.socket)
	p.serve()
	eventually(t, "mirror connected again", func() bool { p.owner.mu.Lock(); defer p.owner.mu.Unlock(); return p.owner.stalled.count > 0 })
	p.attach()
	<-done
	p.waitInSync()
	p.writeRandom(rand.New(rand.NewPCG(2, 2)), 20)
	p.waitInSync()
	p.mustBeSame()
	if jobs := p.qmp("query-block-jobs", ""); !strings.Contains(jobs, `"io-status": "ok"`) || !strings.Contains(jobs, `"ready": true`) {
		t.Errorf("mirror job: %s", jobs)
	}
}

// QMP stop drains I/O, and QEMU then serves no NBD reads until the mirrored writes are
// acknowledged. A running resync needs such reads, so the writes must not wait for the resync.
// Otherwise they would block until the peer times out and the replica is marked outdated.
func TestQemuStopsDuringResync(t *testing.T) {
	p := startProtected(t, noAckTimeout)
	p.attach()
	p.waitInSync()
	random := rand.New(rand.NewPCG(3, 3))
	writeAndStop := func() {
		must(t, p.owner.RequestFullResync())
		p.qmp("cont", "")
		off := random.IntN(qemuDisk - 1<<20)
		p.io(fmt.Sprintf("aio_write -q -P %d %d 64k", 1+random.IntN(255), off/512*512))
		p.qmp("stop", "")
	}
	for range 40 {
		writeAndStop()
	}

	// Above, a resync may end before QEMU stops. This one cannot, and the write covers the ranges that it compares.
	func() {
		p.readGate.Lock()
		defer p.readGate.Unlock()
		must(t, p.owner.RequestFullResync())
		eventually(t, "a comparison waits for its read", p.isComparing)
		p.qmp("cont", "")
		p.io(fmt.Sprintf("aio_write -q -P 9 0 %d", qemuDisk))
		p.qmp("stop", "")
		if phase := p.owner.State().Phase; phase != Resync {
			t.Errorf("the phase is %v, although the resync cannot read", phase)
		}
	}()
	p.waitInSync()
	p.mustBeSame()
	if p.degraded.Load() != 0 {
		t.Errorf("the replica was marked outdated %d times", p.degraded.Load())
	}
}

func (p *protected) isComparing() bool {
	p.owner.mu.Lock()
	defer p.owner.mu.Unlock()
	return p.owner.bitmap.active > 0
}
