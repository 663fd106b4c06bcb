package lab

import (
	"bytes"
	"fmt"
	"os"
	"strconv"
	"strings"
)

// TailFile returns the last lines of a file, or the error text if the file cannot be read.
func TailFile(path string, lines int) string {
	data, err := os.ReadFile(path)
	if err != nil {
		return err.Error() + "\n"
	}
	return LastLines(data, lines)
}

// LastLines returns the last lines of a text.
func LastLines(text []byte, lines int) string {
	all := strings.SplitAfter(string(text), "\n")
	return strings.Join(all[max(0, len(all)-lines-1):], "")
}

// ReadFileFrom returns a file's content from offset on, which is empty if the file is shorter. If
// the file cannot be read, it returns the error text.
func ReadFileFrom(path string, offset int64) []byte {
	data, err := os.ReadFile(path)
	if err != nil {
		return []byte(err.Error() + "\n")
	}
	return data[min(offset, int64(len(data))):]
}

// FileContains reports whether a file contains text.
func FileContains(path, text string) bool {
	data, err := os.ReadFile(path)
	return err == nil && bytes.Contains(data, []byte(text))
}

// checkListening fails unless a socket listens on the TCP port in the network namespace of pid. It
// reads /proc so that the server sees no connection.
func checkListening(pid, port int) error {
	for _, table := range []string{"tcp", "tcp6"} {
		data, err := os.ReadFile(fmt.Sprintf("/proc/%d/net/%s", pid, table))
		if err != nil {
			return err
		}
		for line := range strings.Lines(string(data)) { // proc_net_tcp: index, local address, remote address, state
			const listen = "0A"
			f := strings.Fields(line)
			if len(f) > 3 && strings.HasSuffix(f[1], fmt.Sprintf(":%04X", port)) && f[3] == listen {
				return nil
			}
		}
	}
	return fmt.Errorf("nobody listens on port %d", port)
}

// ParentPID returns the PID of a process's parent.
func ParentPID(pid int) (int, error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return 0, err
	}
	text := string(data)
	fields := strings.Fields(text[strings.LastIndexByte(text, ')')+1:])
	return strconv.Atoi(fields[1])
}
