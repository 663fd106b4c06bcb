package vm

import (
	"os"
	"strconv"
)

// MarkBootInSerialLog records that the serial output so far may be that of an earlier boot. That is so at a reset,
// and at every start of QEMU, because a resumed guest may have rebooted on another host.
func (l Layout) MarkBootInSerialLog() {
	var size int64
	if info, err := os.Stat(l.SerialLogPath()); err == nil {
		size = info.Size()
	}
	if os.WriteFile(l.serialBootMarkPath(), strconv.AppendInt(nil, size, 10), 0o600) != nil {
		_ = os.Remove(l.serialBootMarkPath())
	}
}

// SerialOutputSinceBoot returns the serial output after the last mark, or nil if there is no mark.
func (l Layout) SerialOutputSinceBoot() []byte {
	mark, _ := os.ReadFile(l.serialBootMarkPath())
	start, err := strconv.ParseUint(string(mark), 10, 64)
	if err != nil {
		return nil
	}
	log, _ := os.ReadFile(l.SerialLogPath()) // the agent keeps the log small
	if start > uint64(len(log)) {            // the log was rotated
		return log
	}
	return log[start:]
}
