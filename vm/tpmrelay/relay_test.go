package tpmrelay

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"vmctl/store/durable"
	"vmctl/store/needtest"
)

// Requests to swtpm's control socket, and TPM 2.0 commands.
const (
	setDataFD        = "00000010"
	initialize       = "0000000200000000"
	getVolatileState = "0000000c000000010000000200000000"

	startup     = "80010000000c000001440000"
	defineIndex = "80020000002d0000012a40000001000000094000000900000000000000000e01000001000b0002000200000008"
	readIndex   = "80010000000e0000016901000001"
)

// testTPM is a real swtpm behind a relay.
type testTPM struct {
	t       *testing.T
	relay   *Relay
	control *net.UnixConn
	data    net.Conn

	mu      sync.Mutex
	changes []durable.FileOperation
	failure error
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func startSwtpm(t *testing.T, config Config) {
	listener, err := net.ListenUnix("unix", &net.UnixAddr{Name: config.SwtpmSocket})
	must(t, err)
	socket, err := listener.File()
	must(t, err)
	defer socket.Close()

	swtpm := exec.CommandContext(t.Context(), "swtpm", "socket", "--tpm2", "--ctrl", "type=unixio,fd=3",
		"--tpmstate", "dir="+filepath.Dir(config.WorkingState))
	swtpm.ExtraFiles = []*os.File{socket}
	must(t, swtpm.Start())
	t.Cleanup(func() {
		_ = swtpm.Wait()
		_ = listener.Close()
	})
}

func startTPM(t *testing.T, durableState string) *testTPM {
	needtest.Programs(t, "swtpm")
	dir := t.TempDir()
	config := Config{
		Socket: filepath.Join(dir, "relay"), SwtpmSocket: filepath.Join(dir, "swtpm"),
		WorkingState: filepath.Join(dir, "tpm2-00.permall"), DurableState: durableState,
		ReplicatedState: filepath.Join(dir, "stored"), HoldMarker: filepath.Join(dir, "hold"),
	}
	relay, err := Listen(config, os.Getuid(), slog.New(slog.DiscardHandler))
	must(t, err)
	tpm := &testTPM{t: t, relay: relay}
	relay.state.files.BeforeChange = tpm.observe
	startSwtpm(t, config)
	var running sync.WaitGroup
	running.Go(func() { relay.Run(t.Context()) })
	t.Cleanup(running.Wait)

	tpm.control, err = net.DialUnix("unix", nil, &net.UnixAddr{Name: config.Socket})
	must(t, err)
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	must(t, err)
	defer unix.Close(pair[1])
	tpm.data, err = adoptSocket(pair[0])
	must(t, err)
	t.Cleanup(func() {
		_ = tpm.control.Close()
		_ = tpm.data.Close()
	})

	tpm.request(setDataFD, unix.UnixRights(pair[1]))
	tpm.request(initialize, nil)
	tpm.mustExecute(startup)
	tpm.takeChanges()
	return tpm
}

func (p *testTPM) observe(change durable.FileChange) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.changes = append(p.changes, change.Kind)
	return p.failure
}

func (p *testTPM) takeChanges() []durable.FileOperation {
	p.mu.Lock()
	defer p.mu.Unlock()
	changes := p.changes
	p.changes = nil
	return changes
}

func (p *testTPM) failWith(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.failure = err
}

func (p *testTPM) read(from net.Conn, length uint32) []byte {
	data := make([]byte, length)
	_, err := io.ReadFull(from, data)
	must(p.t, err)
	return data
}

func (p *testTPM) request(text string, rights []byte) {
	request, _ := hex.DecodeString(text)
	_, _, err := p.control.WriteMsgUnix(request, rights, nil)
	must(p.t, err)
	if result := binary.BigEndian.Uint32(p.read(p.control, 4)); result != 0 {
		p.t.Fatalf("request %s: result %#x", text, result)
	}
}

// execute returns the header of the response.
func (p *testTPM) execute(text string) []byte {
	command, _ := hex.DecodeString(text)
	_, err := p.data.Write(command)
	must(p.t, err)
	header := p.read(p.data, 10)
	p.read(p.data, binary.BigEndian.Uint32(header[2:])-10)
	return header
}

func (p *testTPM) mustExecute(text string) {
	if code := binary.BigEndian.Uint32(p.execute(text)[6:]); code != 0 {
		p.t.Fatalf("command %s: code %#x", text, code)
	}
}

func TestSaveTouchesNoDrive(t *testing.T) {
	tpm := startTPM(t, filepath.Join(t.TempDir(), "state"))
	for range 10 {
		tpm.request(getVolatileState, nil)
		header := tpm.read(tpm.control, 12)
		tpm.read(tpm.control, binary.BigEndian.Uint32(header[8:]))
	}
	if changes := tpm.takeChanges(); len(changes) > 0 {
		t.Errorf("ten saves caused %v", changes)
	}
}

func TestDurableBeforeResponse(t *testing.T) {
	state := filepath.Join(t.TempDir(), "state")
	tpm := startTPM(t, state)
	tpm.mustExecute(defineIndex)

	changes := tpm.takeChanges()
	want := []durable.FileOperation{durable.Create, durable.Write, durable.Sync, durable.Rename, durable.SyncDir}
	if !slices.Equal(changes, want) {
		t.Errorf("before the response came %v, want %v", changes, want)
	}

	afterPowerCut := startTPM(t, state)
	afterPowerCut.mustExecute(readIndex)
}

func TestFullDrive(t *testing.T) {
	tpm := startTPM(t, filepath.Join(t.TempDir(), "state"))
	tpm.failWith(unix.ENOSPC)
	for _, command := range []string{defineIndex, readIndex} {
		if response := tpm.execute(command); !bytes.Equal(response, failureResponse) {
			t.Errorf("the guest learns of a change that is not durable: %x", response)
		}
	}

	tpm.failWith(nil)
	tpm.mustExecute(readIndex)
}
