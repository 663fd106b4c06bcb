package main

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"vmctl/packaging/testguest/work"
)

func main() {
	if err := run(); err != nil {
		fmt.Println("workload:", err)
		os.Exit(1)
	}
}

// settings holds the guest.KEY=VALUE options from the kernel command line.
type settings struct {
	record string // address that receives one datagram per step
	rate   int    // workload steps per second
	memory int    // size of the working set in bytes
	dirty  int    // pages rewritten per step
	every  int    // workload steps between two records in the on-disk log
	idle   int    // additional bytes that are filled once and never changed
	screen bool   // write to the screen continuously
}

func readSettings() (settings, error) {
	line, err := os.ReadFile("/proc/cmdline")
	if err != nil {
		return settings{}, err
	}
	s := settings{rate: 20, every: 1, memory: 16 << 20}
	perSecond := 2 << 20
	for _, arg := range strings.Fields(string(line)) {
		key, value, _ := strings.Cut(strings.TrimPrefix(arg, "guest."), "=")
		if !strings.HasPrefix(arg, "guest.") {
			continue
		}
		var err error
		switch key {
		case "record":
			s.record = value
		case "rate":
			s.rate, err = strconv.Atoi(value)
		case "every":
			s.every, err = strconv.Atoi(value)
		case "memory":
			s.memory, err = parseBytes(value)
		case "idle":
			s.idle, err = parseBytes(value)
		case "screen":
			s.screen = value == "1"
		case "dirty":
			perSecond, err = parseBytes(value)
		}
		if err != nil {
			return s, fmt.Errorf("%s: %w", arg, err)
		}
	}
	if s.rate <= 0 || s.every <= 0 || s.memory < work.PageSize {
		return s, errors.New("guest.rate and guest.every must be positive, guest.memory a page at least")
	}
	s.dirty = perSecond / s.rate / work.PageSize
	return s, nil
}

// parseBytes parses a byte count with an optional K or M suffix.
func parseBytes(text string) (int, error) {
	unit := 1
	switch {
	case strings.HasSuffix(text, "K"):
		unit = 1 << 10
	case strings.HasSuffix(text, "M"):
		unit = 1 << 20
	}
	n, err := strconv.Atoi(strings.TrimRight(text, "KM"))
	return n * unit, err
}

func run() error {
	s, err := readSettings()
	if err != nil {
		return err
	}
	idle := work.HalfCompressibleBuffer(s.idle)
	defer runtime.KeepAlive(idle)
	d := &disks{}
	openErr := d.open()
	token := work.NewBootID()
	worker := work.NewSelfCheckingWorkload(token, work.NewSelfCheckingMemory(token, work.PageAlignedBuffer(s.memory)), s.every, d.logs)
	if openErr != nil {
		worker.MarkBroken(openErr)
	}
	power := power{requests: make(chan int, 1)}
	state := &state{started: time.Now(), power: power}
	state.set(worker.Status())
	go state.serveHTTP()
	go state.serveUDP()
	go power.watchButton()
	if s.screen {
		go updateScreen()
	}
	fmt.Printf("workload: token %s, boot %d, %d disks\n", token, worker.Status().Boots, len(d.logs))
	command := runSteps(s, worker, state)
	d.close()
	return shutDown(command)
}

// updateScreen writes the time to the VGA text buffer 20 times per second.
func updateScreen() {
	memory, err := os.OpenFile("/dev/mem", os.O_WRONLY, 0)
	for tick := time.Tick(50 * time.Millisecond); err == nil; {
		_, err = memory.WriteAt([]byte((<-tick).String()), 0xb8000)
	}
	fmt.Println("workload:", err)
}

// runSteps runs the workload until a power-off or reboot is requested, and returns the matching
// reboot(2) command. It does not catch up on the steps that it missed while the guest was paused.
func runSteps(s settings, worker *work.SelfCheckingWorkload, state *state) int {
	sender := dial(s.record)
	ticker := time.NewTicker(time.Second / time.Duration(s.rate))
	reported := false
	for {
		select {
		case command := <-state.power.requests:
			return command
		case <-ticker.C:
		}
		worker.Step(s.dirty, s.dirty/2+1)
		status := worker.Status()
		state.set(status)
		sender.send(status)
		if status.Broken && !reported {
			reported = true
			fmt.Println("workload: BROKEN:", status.Reason)
		}
	}
}

// From the kernel's input-event-codes.h.
const (
	eventKey  = 1
	keyPower  = 116
	eventSize = 24 // size of struct input_event on 64-bit systems
)

// power queues a power-off or reboot request, which runSteps picks up between steps.
type power struct{ requests chan int }

func (p power) off()    { p.request(unix.LINUX_REBOOT_CMD_POWER_OFF) }
func (p power) reboot() { p.request(unix.LINUX_REBOOT_CMD_RESTART) }

// request queues a reboot(2) command. Only the first request takes effect.
func (p power) request(command int) {
	select {
	case p.requests <- command:
	default:
	}
}

// watchButton powers the guest off when the power button is pressed.
func (p power) watchButton() {
	devices, err := filepath.Glob("/dev/input/event*")
	if err != nil || len(devices) == 0 {
		fmt.Println("workload: there is no power button")
		return
	}
	for _, device := range devices {
		file, err := os.Open(device)
		if err != nil {
			fmt.Println("workload:", err)
			continue
		}
		go func() {
			event := make([]byte, eventSize)
			for {
				if _, err := file.Read(event); err != nil {
					return
				}
				kind, code, value := binary.LittleEndian.Uint16(event[16:]), binary.LittleEndian.Uint16(event[18:]), binary.LittleEndian.Uint32(event[20:])
				if kind == eventKey && code == keyPower && value == 1 {
					p.off()
				}
			}
		}()
	}
}

// shutDown syncs and executes a reboot(2) command. It returns only on failure.
func shutDown(command int) error {
	fmt.Println("workload: shutting down")
	unix.Sync()
	return unix.Reboot(command)
}

func panicKernel() {
	if err := os.WriteFile("/proc/sysrq-trigger", []byte("c"), 0); err != nil {
		fmt.Println("workload: panic:", err)
	}
	time.Sleep(time.Hour)
}

// sendFrames sends the test frames of one kind through the named NIC.
func sendFrames(nic, kind string) error {
	if out, err := exec.Command("/bin/busybox", "ip", "link", "set", nic, "up", "mtu", "9000").CombinedOutput(); err != nil {
		return fmt.Errorf("prepare %s: %w: %s", nic, err, out)
	}
	link, err := net.InterfaceByName(nic)
	if err != nil {
		return err
	}
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	to := unix.SockaddrLinklayer{Ifindex: link.Index}
	for n := range work.TestFramesPerKind {
		if err := unix.Sendto(fd, work.BuildEthernetFrame(kind, n, link.HardwareAddr), 0, &to); err != nil {
			return fmt.Errorf("send frame %d out of %s: %w", n, nic, err)
		}
	}
	return nil
}
