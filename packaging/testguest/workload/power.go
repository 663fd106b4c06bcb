package main

import (
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"
)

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
