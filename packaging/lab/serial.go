package lab

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// traceSerialOptions continues the line of tracingQEMUScript that sets QEMU's arguments.
const traceSerialOptions = ` -trace serial_write; echo "$*" >"DIR/$$` + argumentsSuffix + `"`

const argumentsSuffix = ".args"

var guestNameArgument = regexp.MustCompile(`-name (?:guest=)?([^ ,]+)`)

// SerialTrace is what a guest has written to its serial port in one QEMU process. Unlike the serial
// log, it has the time of each byte, and survives a power cut and the guest's removal.
type SerialTrace struct {
	Guest  string // the guest's name when QEMU started
	PID    int
	HasRun bool // its vCPUs were started
	Output []byte
	Times  []time.Time // of each byte of Output
}

// SerialTraces returns the traces of all QEMU processes that the host has started. It needs Lab.TraceSerial.
func (h *Host) SerialTraces() (traces []SerialTrace, _ error) {
	paths, err := filepath.Glob(filepath.Join(h.traceDir(), "*"+argumentsSuffix))
	if err != nil {
		return nil, err
	}
	for _, path := range paths {
		arguments, _ := os.ReadFile(path)
		path = strings.TrimSuffix(path, argumentsSuffix)
		log, _ := os.ReadFile(path)
		name := guestNameArgument.FindSubmatch(arguments)
		if name == nil { // the process has only just started
			continue
		}
		trace := SerialTrace{Guest: string(name[1]), HasRun: strings.Contains(string(log), "vm_state_notify running 1")}
		trace.PID, _ = strconv.Atoi(filepath.Base(path))
		if err := trace.parse(string(log)); err != nil {
			return nil, fmt.Errorf("read the trace %s: %w", path, err)
		}
		traces = append(traces, trace)
	}
	return traces, nil
}

// parse reads the writes to the transmit register, which has address 0.
func (t *SerialTrace) parse(log string) error {
	for line := range strings.Lines(log) {
		stamp, value, found := strings.Cut(line, "serial_write write addr 0x00 val 0x")
		if !found || !strings.HasSuffix(value, "\n") {
			continue
		}
		at, err := parseTraceTime(stamp)
		b, valueErr := strconv.ParseUint(strings.TrimSpace(value), 16, 8)
		if err := errors.Join(err, valueErr); err != nil {
			return err
		}
		t.Output, t.Times = append(t.Output, byte(b)), append(t.Times, at)
	}
	return nil
}

// ClearSerialTraces deletes the traces. The host must have no QEMU.
func (h *Host) ClearSerialTraces() error {
	paths, err := filepath.Glob(filepath.Join(h.traceDir(), "[0-9]*"))
	for _, path := range paths {
		err = errors.Join(err, os.Remove(path))
	}
	return err
}
