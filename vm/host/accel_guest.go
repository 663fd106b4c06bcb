package host

import (
	_ "embed"
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// guestImage is the tiny guest that ProbeKVM boots to test KVM. It is assembled from guest/guest.S.
//
//go:embed guest/guest.bin
var guestImage []byte

// Bytes that the test guest writes to its serial port.
const (
	stageRun  = '.' // written after each batch of the test guest's busy loop
	stageEnd  = 'O' // first letter of the final "OK" line
	wrongMark = '!'

	chunkInstructions = 4_000_000
)

// stages lists, in order, the letters that the test guest prints to show its progress, each with
// what the guest does next.
var stages = []struct {
	letter   byte
	activity string
}{
	{'R', "leaving real mode"},
	{'L', "starting in long mode"},
	{'C', "identifying the CPU, reading its clock and registers, cmpxchg16b, SSE"},
	{'X', "taking exceptions"},
	{stageRun, "running plain kernel instructions"},
	{'P', "taking page faults"},
	{'I', "waiting for the board's timer"},
	{'T', "waiting for the CPU's timer"},
	{'U', "running user mode"},
	{'S', "starting a second CPU"},
}

// guestProgress is the state parsed from the test guest's output so far.
type guestProgress struct {
	stage       byte // last marker, or 0 before the first
	chunks      int  // number of completed batches of the busy loop
	wrongResult bool
	finished    bool
}

// consume processes one output byte and reports whether the guest has finished or failed.
func (p *guestProgress) consume(b byte) bool {
	switch b {
	case wrongMark:
		p.wrongResult = true
	case '\n':
		p.finished = p.stage == stageEnd
	case stageRun:
		p.stage = b
		p.chunks++
	case stageEnd:
		p.stage = b
	default:
		for i := range stages {
			if stages[i].letter == b {
				p.stage = b
			}
		}
	}
	return p.wrongResult || p.finished
}

func (p *guestProgress) activity() string {
	for i := range stages {
		if stages[i].letter == p.stage {
			return stages[i].activity
		}
	}
	if p.stage == stageEnd {
		return "ending"
	}
	return "running the firmware"
}

// guestFile returns the image as a memfd, which needs no cleanup on disk.
func guestFile(image []byte) (*os.File, error) {
	fd, err := unix.MemfdCreate("accel-guest", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, fmt.Errorf("create a file for the test guest: %w", err)
	}
	f := os.NewFile(uintptr(fd), "accel-guest")
	if _, err := f.Write(image); err != nil {
		f.Close()
		return nil, fmt.Errorf("write the test guest: %w", err)
	}
	return f, nil
}
