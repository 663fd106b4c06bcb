package testguest

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"vmctl/packaging/testguest/work"
	"vmctl/vm/qga"
)

// waitTimeout limits every wait for the guest. It allows for emulation on a busy machine.
const waitTimeout = 90 * time.Second

// machine is a guest in a plain QEMU with user-mode networking. vmctl is not involved.
type machine struct {
	t          *testing.T
	dir        string
	image      Image
	disks      []string
	kernelArgs string       // extra kernel arguments
	qemuArgs   []string     // extra QEMU arguments
	records    *net.UDPConn // receives the datagram that the guest sends at every step
	qemu       *exec.Cmd
	exited     chan error
	events     *json.Decoder
	monitor    net.Conn
	http       string
	echo       string
}

// newMachine builds the guest image and creates its disks. The first disk is a copy of the base
// image.
func newMachine(t *testing.T, disks int) *machine {
	t.Helper()
	m := &machine{t: t, dir: t.TempDir(), kernelArgs: "guest.rate=10 guest.dirty=500K"}
	var err error
	if m.image, err = Build(t.Context(), cacheDir(t)); err != nil {
		t.Fatal(err)
	}
	for i := range disks {
		disk := filepath.Join(m.dir, fmt.Sprintf("disk%d", i))
		m.disks = append(m.disks, disk)
		if i == 0 {
			err = run(t.Context(), "", nil, "cp", "--sparse=always", m.image.BaseDiskImage, disk)
		} else if err = os.WriteFile(disk, nil, 0o644); err == nil {
			err = os.Truncate(disk, work.DiskLogBytes)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	if m.records, err = net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { m.records.Close() })
	return m
}

// cacheDir returns the directory in which `make guest` caches the guest image.
func cacheDir(t *testing.T) string {
	t.Helper()
	out, err := output(t.Context(), "", nil, "go", "list", "-m", "-f", "{{.Dir}}")
	if err != nil {
		t.Fatal(err)
	}
	return filepath.Join(string(bytes.TrimSpace(out)), ".cache", "guest")
}

func freePort(t *testing.T) int {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	return l.Addr().(*net.TCPAddr).Port
}

// boot starts the guest and waits until it responds over HTTP.
func (m *machine) boot() work.GuestStatus {
	m.t.Helper()
	socket := filepath.Join(m.dir, "qmp")
	web, echo := freePort(m.t), freePort(m.t)
	m.http, m.echo = fmt.Sprintf("http://127.0.0.1:%d", web), fmt.Sprintf("127.0.0.1:%d", echo)
	args := []string{
		"-nodefaults", "-no-user-config", "-vga", "none", "-display", "none",
		"-accel", "tcg,thread=multi", "-cpu", "max", "-machine", "q35", "-m", "128M",
		"-kernel", m.image.Kernel, "-initrd", m.image.Initrd,
		"-append", fmt.Sprintf(KernelArgs+" guest.ip=10.0.2.15/24 guest.gw=10.0.2.2 guest.record=10.0.2.2:%d %s",
			m.records.LocalAddr().(*net.UDPAddr).Port, m.kernelArgs),
		"-serial", "file:" + m.serial(), "-qmp", "unix:" + socket + ",server=on,wait=off",
		"-device", "pvpanic-pci", "-action", "panic=pause",
		"-netdev", fmt.Sprintf("user,id=n0,hostfwd=tcp:127.0.0.1:%d-:80,hostfwd=udp:127.0.0.1:%d-:7", web, echo),
		"-device", "virtio-net-pci,netdev=n0,romfile=",
	}
	for _, disk := range m.disks {
		args = append(args, "-drive", "if=virtio,format=raw,file="+disk)
	}
	m.qemu = exec.Command("qemu-system-x86_64", append(args, m.qemuArgs...)...)
	stderr := &bytes.Buffer{}
	m.qemu.Stderr = stderr
	if err := m.qemu.Start(); err != nil {
		m.t.Fatal(err)
	}
	exited, qemu := make(chan error, 1), m.qemu
	m.exited = exited
	go func() { exited <- qemu.Wait() }()
	m.t.Cleanup(func() {
		_ = qemu.Process.Kill()
		<-exited
		if m.t.Failed() {
			console, _ := os.ReadFile(m.serial())
			m.t.Logf("QEMU: %s\nconsole: %s", stderr, console)
		}
	})
	m.connect(socket)
	var status work.GuestStatus
	m.await("the guest answers", func() (err error) { status, err = m.status(); return err })
	return status
}

func (m *machine) serial() string { return filepath.Join(m.dir, "serial") }

func (m *machine) connect(socket string) {
	m.t.Helper()
	m.await("the monitor", func() (err error) { m.monitor, err = net.Dial("unix", socket); return err })
	m.t.Cleanup(func() { m.monitor.Close() })
	m.events = json.NewDecoder(m.monitor)
	m.command("qmp_capabilities")
}

func (m *machine) command(name string) {
	m.t.Helper()
	if _, err := fmt.Fprintf(m.monitor, "{\"execute\": %q}\n", name); err != nil {
		m.t.Fatal(err)
	}
}

// stop pauses the guest and waits for the command's reply, not for the STOP event. QEMU emits the
// event before it drains in-flight writes, which could overwrite a disk image that the test
// replaces.
func (m *machine) stop() {
	m.t.Helper()
	if _, err := fmt.Fprintln(m.monitor, `{"execute": "stop", "id": "stop"}`); err != nil {
		m.t.Fatal(err)
	}
	_ = m.monitor.SetReadDeadline(time.Now().Add(waitTimeout))
	for {
		var message struct {
			ID    string          `json:"id"`
			Error json.RawMessage `json:"error"`
		}
		if err := m.events.Decode(&message); err != nil || message.Error != nil {
			m.t.Fatalf("stop the guest: %v %s", err, message.Error)
		}
		if message.ID == "stop" {
			return
		}
	}
}

// waitEvent waits for the named QMP event.
func (m *machine) waitEvent(name string) {
	m.t.Helper()
	_ = m.monitor.SetReadDeadline(time.Now().Add(waitTimeout))
	for {
		var message struct {
			Event string          `json:"event"`
			Error json.RawMessage `json:"error"`
		}
		if err := m.events.Decode(&message); err != nil || message.Error != nil {
			m.t.Fatalf("wait for %s: %v %s", name, err, message.Error)
		}
		if message.Event == name {
			return
		}
	}
}

func (m *machine) status() (status work.GuestStatus, err error) {
	data, err := m.get("/")
	if err == nil {
		err = json.Unmarshal(data, &status)
	}
	return status, err
}

func (m *machine) get(path string) ([]byte, error) {
	// The forwarded port accepts connections before the guest listens, so time out early and let
	// the caller retry.
	client := http.Client{Timeout: 500 * time.Millisecond, Transport: &http.Transport{DisableKeepAlives: true}}
	response, err := client.Get(m.http + path)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	return io.ReadAll(response.Body)
}

// await polls try until it succeeds. It fails the test if QEMU exits or waitTimeout passes.
func (m *machine) await(what string, try func() error) {
	m.t.Helper()
	ctx, cancel := context.WithTimeout(m.t.Context(), waitTimeout)
	defer cancel()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		err := try()
		if err == nil {
			return
		}
		select {
		case <-tick.C:
		case exitErr := <-m.exited:
			m.exited <- exitErr
			m.t.Fatalf("%s: QEMU ended (%v): %v", what, exitErr, err)
		case <-ctx.Done():
			m.t.Fatalf("%s: timed out after %v: %v", what, waitTimeout, err)
		}
	}
}

// waitCounter waits until the guest's counter reaches n, and fails the test if the guest reports
// corruption.
func (m *machine) waitCounter(n uint64) (status work.GuestStatus) {
	m.t.Helper()
	m.await(fmt.Sprintf("counter %d", n), func() (err error) {
		if status, err = m.status(); err == nil && status.Counter < n {
			err = fmt.Errorf("counter %d", status.Counter)
		}
		return err
	})
	if status.Broken {
		m.t.Fatalf("the guest is broken: %s", status.Reason)
	}
	return status
}

// waitExit waits for QEMU to exit successfully.
func (m *machine) waitExit() {
	m.t.Helper()
	select {
	case err := <-m.exited:
		m.exited <- err
		if err != nil {
			m.t.Fatalf("QEMU: %v", err)
		}
	case <-time.After(waitTimeout):
		m.t.Fatal("QEMU did not exit")
	}
}

// withAgent enables Debian's QEMU guest agent from the next boot on, and returns the path of its
// socket.
func (m *machine) withAgent() (socket string) {
	socket = filepath.Join(m.dir, "qga")
	m.kernelArgs, m.image.Initrd = m.kernelArgs+" guest.agent=1", m.image.GuestAgentInitrd
	m.qemuArgs = []string{
		"-chardev", "socket,id=qga,path=" + socket + ",server=on,wait=off", "-device", "virtio-serial-pci",
		"-device", "virtserialport,nr=1,chardev=qga,name=org.qemu.guest_agent.0",
	}
	return socket
}

// checkGuestAgent tests the qga client against Debian's guest agent: after SetTime, both the
// workload and the agent must report the new time.
func checkGuestAgent(t *testing.T, m *machine, socket string) {
	var client *qga.Client
	m.await("the guest agent", func() (err error) { client, err = qga.Dial(t.Context(), socket); return err })
	defer client.Close()
	if err := client.Ping(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, offset := range []time.Duration{-time.Hour, 0, 100 * 24 * time.Hour} {
		want := time.Now().Add(offset)
		began := time.Now()
		err := client.SetTime(t.Context(), want)
		t.Logf("setting the clock to an offset of %v took %v: %v", offset, time.Since(began), err)
		if err != nil {
			t.Error(err)
		}
		m.await("the clock", func() error {
			asked := time.Now()
			status, err := m.status()
			if err != nil {
				return err
			}
			if behind := asked.Add(offset).Sub(status.Clock); behind.Abs() > time.Second {
				return fmt.Errorf("the workload sees a clock that is %v behind", behind)
			}
			return nil
		})
		got, err := client.Time(t.Context())
		if off := time.Now().Add(offset).Sub(got); err != nil || off.Abs() > time.Second {
			t.Errorf("the agent sees a clock that is %v behind, %v", off, err)
		}
	}
}
